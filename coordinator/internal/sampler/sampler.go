// Package sampler lets the concurrent readers of an expensive resource share their requests.
//
// An MP server answers GET /status by visiting all of its objects while it holds the lock of its L1, so each request
// pauses the server's engines. Moves, drains, repairs and probes all read the status through one Sampler.
//
// Callers: coordinator/servers.
package sampler

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Sample is the outcome of one request.
type Sample[T any] struct {
	Value T
	Err   error
	// Requested and Received are the local times at which the request began and ended.
	Requested, Received time.Time
}

// Sampler runs one request per key at a time, and starts them at least Spacing apart. It has no goroutines: one of the
// waiting readers sends each request.
//
// Concurrency: Sample may be called from any goroutine.
type Sampler[K comparable, T any] struct {
	Spacing time.Duration

	mu       sync.Mutex
	sources  map[K]*source[T]
	prunedAt time.Time
}

// source is the state of one key. Sampler.mu guards all fields but turn.
type source[T any] struct {
	turn      chan struct{} // holds a value while a reader waits for the spacing or runs a request
	readers   int
	started   uint64 // requests so far
	startedAt time.Time

	// latest is the outcome of request number latestNumber. It is dropped when the last reader leaves.
	latest       *Sample[T]
	latestNumber uint64
}

// Sample returns the outcome of a request that began after the call, so the value is never stale. A request that was
// already in flight counts only if it fails. The request is made by fetch, or by the function of a concurrent reader.
//
// Ownership: the value is shared between readers and must not be modified.
func (s *Sampler[K, T]) Sample(ctx context.Context, key K, fetch func(context.Context) (T, error)) Sample[T] {
	src, started, seen := s.join(key)
	defer s.leave(src)
	cancelled := func() Sample[T] {
		return Sample[T]{Err: ctx.Err(), Requested: time.Now(), Received: time.Now()}
	}
	select {
	case src.turn <- struct{}{}:
		defer func() { <-src.turn }()
	case <-ctx.Done():
		return cancelled()
	}

	s.mu.Lock()
	latest, number, next := src.latest, src.latestNumber, src.startedAt.Add(s.Spacing)
	s.mu.Unlock()
	if number > started || number > seen && latest.Err != nil {
		return *latest
	}
	if wait := time.Until(next); wait > 0 && !backoff.Sleep(ctx, wait) {
		return cancelled()
	}

	sample := Sample[T]{Requested: time.Now()}
	s.mu.Lock()
	src.started++
	src.startedAt = sample.Requested
	s.mu.Unlock()
	sample.Value, sample.Err = fetch(ctx)
	sample.Received = time.Now()
	if sample.Err == nil || ctx.Err() == nil { // One reader's cancellation must not fail the others.
		s.mu.Lock()
		src.latest, src.latestNumber = &sample, src.started
		s.mu.Unlock()
	}
	return sample
}

// join adds a reader to a key. It returns the numbers of the latest requests that have started and ended.
func (s *Sampler[K, T]) join(key K) (src *source[T], started, ended uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now := time.Now(); now.Sub(s.prunedAt) >= time.Minute {
		s.prunedAt = now
		maps.DeleteFunc(s.sources, func(_ K, src *source[T]) bool {
			return src.readers == 0 && now.Sub(src.startedAt) >= s.Spacing
		})
	}
	if s.sources == nil {
		s.sources = map[K]*source[T]{}
	}
	src = s.sources[key]
	if src == nil {
		src = &source[T]{turn: make(chan struct{}, 1)}
		s.sources[key] = src
	}
	src.readers++
	return src, src.started, src.latestNumber
}

func (s *Sampler[K, T]) leave(src *source[T]) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if src.readers--; src.readers == 0 {
		src.latest = nil
	}
}
