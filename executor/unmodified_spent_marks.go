package executor

import (
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// spentMarks remembers the marks of chunks that a move has deleted, but whose evictions have not arrived. If such a
// chunk is stored and moved again, it needs a mark of its own, because the late eviction will end the old one.
//
// It is not replicated, so a new leader takes those marks for current ones. The zero value is ready for concurrent use.
type spentMarks struct {
	mu    sync.Mutex
	since map[chunkRef]time.Time
}

type chunkRef struct {
	stream registry.StreamRef
	key    registry.Key
}

// add records the keys for maxEventLag.
func (s *spentMarks) add(stream registry.StreamRef, keys []registry.Key) {
	if len(keys) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.since == nil {
		s.since = map[chunkRef]time.Time{}
	}
	added := time.Now()
	for _, key := range keys {
		s.since[chunkRef{stream, key}] = added
	}
	time.AfterFunc(maxEventLag, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, key := range keys {
			if ref := (chunkRef{stream, key}); s.since[ref].Equal(added) {
				delete(s.since, ref)
			}
		}
	})
}

// remove forgets keys that have been marked again.
func (s *spentMarks) remove(stream registry.StreamRef, keys []registry.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range keys {
		delete(s.since, chunkRef{stream, key})
	}
}

// among returns those of the keys whose marks are spent.
func (s *spentMarks) among(stream registry.StreamRef, keys []registry.Key) []registry.Key {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.since) == 0 {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(keys), func(key registry.Key) bool {
		return s.since[chunkRef{stream, key}].IsZero()
	})
}
