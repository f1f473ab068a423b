package simworker

import (
	"container/list"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// store holds a worker's chunks by location, in order of use. It passes every change to
// emit, in the order in which they happen.
//
// Concurrency: any goroutine. emit is called with the lock held and must not block.
type store struct {
	capacity int
	keep     map[lmcache.Key]bool // not evicted to make room
	emit     func(location string, kind lmcache.OpKind, key lmcache.Key)

	mu        sync.Mutex
	locations map[string]*lruCache
	evictions evictionLog
}

// lruCache holds the chunks of one location.
type lruCache struct {
	chunks map[lmcache.Key]*list.Element // of *chunk
	used   *list.List                    // most recently used first
}

type chunk struct {
	key  lmcache.Key
	pins pinSet
	used time.Time
}

func newStore(capacity int, keep []lmcache.Key, emit func(string, lmcache.OpKind, lmcache.Key)) *store {
	s := &store{capacity: capacity, keep: make(map[lmcache.Key]bool), emit: emit, locations: make(map[string]*lruCache)}
	for _, k := range keep {
		if capacity == 0 || len(s.keep) < capacity {
			s.keep[k] = true
		}
	}
	return s
}

// cacheOf returns the cache of a location, and creates it if necessary. The caller holds mu.
func (s *store) cacheOf(location string) *lruCache {
	cache := s.locations[location]
	if cache == nil {
		cache = &lruCache{chunks: make(map[lmcache.Key]*list.Element), used: list.New()}
		s.locations[location] = cache
	}
	return cache
}

// put stores chunks; those that exist already are marked as used. If the capacity is
// exceeded, the least recently used chunk that is neither pinned nor to be kept is evicted; if
// there is none, nothing is stored. It returns how many of the chunks are there afterwards.
func (s *store) put(location string, keys []lmcache.Key) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.cacheOf(location)
	n, now := 0, time.Now()
	for _, k := range keys {
		if e := cache.chunks[k]; e != nil {
			cache.used.MoveToFront(e)
			e.Value.(*chunk).used = now
			n++
			continue
		}
		if s.capacity > 0 && len(cache.chunks) >= s.capacity && !s.evictOne(location, cache) {
			break
		}
		cache.chunks[k] = cache.used.PushFront(&chunk{key: k, used: now})
		s.emit(location, lmcache.Admit, k)
		n++
	}
	return n
}

// evictOne makes room for a chunk. The caller holds mu.
func (s *store) evictOne(location string, cache *lruCache) bool {
	for e := cache.used.Back(); e != nil; e = e.Prev() {
		if c := e.Value.(*chunk); !c.pins.isActive() && !s.keep[c.key] {
			s.drop(location, cache, e)
			s.evictions.add(c)
			return true
		}
	}
	return false
}

// drop removes one chunk. The caller holds mu.
func (s *store) drop(location string, cache *lruCache, e *list.Element) {
	k := e.Value.(*chunk).key
	cache.used.Remove(e)
	delete(cache.chunks, k)
	s.emit(location, lmcache.Evict, k)
}

// remove removes chunks, pinned or not.
func (s *store) remove(location string, keys []lmcache.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.cacheOf(location)
	for _, k := range keys {
		if e := cache.chunks[k]; e != nil {
			s.drop(location, cache, e)
		}
	}
}

// replace removes the chunks and puts them back, as compression does.
func (s *store) replace(location string, keys []lmcache.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.cacheOf(location)
	for _, k := range keys {
		if e := cache.chunks[k]; e != nil {
			pins := e.Value.(*chunk).pins
			s.drop(location, cache, e)
			cache.chunks[k] = cache.used.PushFront(&chunk{key: k, pins: pins, used: time.Now()})
			s.emit(location, lmcache.Admit, k)
		}
	}
}

// clear removes all chunks that are not pinned, and returns their keys.
func (s *store) clear(location string) (cleared []lmcache.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.cacheOf(location)
	for e := cache.used.Back(); e != nil; {
		prev := e.Prev()
		if c := e.Value.(*chunk); !c.pins.isActive() {
			s.drop(location, cache, e)
			cleared = append(cleared, c.key)
		}
		e = prev
	}
	return cleared
}

// clearKeys is like clear, for some of the chunks.
func (s *store) clearKeys(location string, keys []lmcache.Key) (cleared []lmcache.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.cacheOf(location)
	for _, k := range keys {
		if e := cache.chunks[k]; e != nil && !e.Value.(*chunk).pins.isActive() {
			s.drop(location, cache, e)
			cleared = append(cleared, k)
		}
	}
	return cleared
}

// prefix returns how many leading keys are there.
func (s *store) prefix(location string, keys []lmcache.Key) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.cacheOf(location)
	for i, k := range keys {
		if cache.chunks[k] == nil {
			return i
		}
	}
	return len(keys)
}

// keys returns the keys that a location holds, ascending.
func (s *store) keys(location string) []lmcache.Key {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.cacheOf(location).chunks))
}

// names returns the locations that have been used, ascending.
func (s *store) names() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.locations))
}
