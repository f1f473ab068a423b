package client

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// sample is the outcome of one request.
type sample[T any] struct {
	Value T
	Err   error
	// Requested and Received are the local times at which the request began and ended.
	Requested, Received time.Time
}

// sampler runs one request per key at a time, and starts them at least Spacing apart. It has no goroutines: one of the
// waiting readers sends each request.
//
// Concurrency: Sample may be called from any goroutine.
type sampler[K comparable, T any] struct {
	Spacing time.Duration

	mu       sync.Mutex
	sources  map[K]*source[T]
	prunedAt time.Time
}

// source is the state of one key. sampler.mu guards all fields but turn.
type source[T any] struct {
	turn      chan struct{} // holds a value while a reader waits for the spacing or runs a request
	readers   int
	started   uint64 // requests so far
	startedAt time.Time

	// latest is the outcome of request number latestNumber. It is dropped when the last reader leaves.
	latest       *sample[T]
	latestNumber uint64
}

// Sample returns the outcome of a request that began after the call, so the value is never stale. A request that was
// already in flight counts only if it fails. The request is made by fetch, or by the function of a concurrent reader.
//
// Ownership: the value is shared between readers and must not be modified.
func (s *sampler[K, T]) Sample(ctx context.Context, key K, fetch func(context.Context) (T, error)) sample[T] {
	src, started, seen := s.join(key)
	defer s.leave(src)
	cancelled := func() sample[T] {
		return sample[T]{Err: ctx.Err(), Requested: time.Now(), Received: time.Now()}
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

	result := sample[T]{Requested: time.Now()}
	s.mu.Lock()
	src.started++
	src.startedAt = result.Requested
	s.mu.Unlock()
	result.Value, result.Err = fetch(ctx)
	result.Received = time.Now()
	if result.Err == nil || ctx.Err() == nil { // One reader's cancellation must not fail the others.
		s.mu.Lock()
		src.latest, src.latestNumber = &result, src.started
		s.mu.Unlock()
	}
	return result
}

// join adds a reader to a key. It returns the numbers of the latest requests that have started and ended.
func (s *sampler[K, T]) join(key K) (src *source[T], started, ended uint64) {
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

func (s *sampler[K, T]) leave(src *source[T]) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if src.readers--; src.readers == 0 {
		src.latest = nil
	}
}
