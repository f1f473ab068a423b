package api

import (
	"context"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// chunkTurns lets requests that share a chunk take turns, while all others run at once. Its zero value is ready to use.
type chunkTurns struct {
	mu   sync.Mutex
	ends map[string]chan struct{} // by hash; closed when the turn ends
}

// await waits until the caller has the turn for all keys, or ctx ends.
func (t *chunkTurns) await(ctx context.Context, keys []chunks.Key) (end func(), err error) {
	ended := make(chan struct{})
	for other := t.take(keys, ended); other != nil; other = t.take(keys, ended) {
		select {
		case <-other:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		for _, key := range keys {
			delete(t.ends, string(key.Hash))
		}
		close(ended)
	}, nil
}

// take begins a turn for all keys, or else returns the end of one that is in its way.
func (t *chunkTurns) take(keys []chunks.Key, ended chan struct{}) (other chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range keys {
		if other := t.ends[string(key.Hash)]; other != nil {
			return other
		}
	}
	if t.ends == nil {
		t.ends = map[string]chan struct{}{}
	}
	for _, key := range keys {
		t.ends[string(key.Hash)] = ended
	}
	return nil
}
