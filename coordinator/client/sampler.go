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

// After a request, a source rests for restFactor times as long as the request took, but at most for maxRest. Its
// readers are jobs that wait for the result, so this is much less than the pause of a Pacer.
const (
	restFactor = 4
	maxRest    = 5 * time.Second
)

// sampler runs one request per key at a time, and a limited number in all. It has no goroutines: one of the waiting
// readers sends each request.
//
// Concurrency: Sample may be called from any goroutine.
type sampler[K comparable, T any] struct {
	spacing time.Duration // the shortest time between the starts of two requests for one key
	slots   chan struct{} // holds a value for each running request

	mu       sync.Mutex
	sources  map[K]*source[T]
	prunedAt time.Time
}

func newSampler[K comparable, T any](spacing time.Duration, maxInFlight int) *sampler[K, T] {
	return &sampler[K, T]{spacing: spacing, slots: make(chan struct{}, maxInFlight), sources: map[K]*source[T]{}}
}

// source is the state of one key. sampler.mu guards all fields but turn.
type source[T any] struct {
	turn    chan struct{} // holds a value while a reader prepares or runs a request
	readers int
	started uint64    // requests so far
	next    time.Time // the earliest start of the next request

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
	latest := src.latest
	number := src.latestNumber
	next := src.next
	s.mu.Unlock()
	beganAfterCall := number > started
	endedAfterCall := number > seen
	if beganAfterCall || (endedAfterCall && latest.Err != nil) {
		return *latest
	}
	if wait := time.Until(next); wait > 0 && !backoff.Sleep(ctx, wait) {
		return cancelled()
	}
	select {
	case s.slots <- struct{}{}:
		defer func() { <-s.slots }()
	case <-ctx.Done():
		return cancelled()
	}

	s.mu.Lock()
	src.started++
	s.mu.Unlock()
	result := sample[T]{Requested: time.Now()}
	result.Value, result.Err = fetch(ctx)
	result.Received = time.Now()

	took := result.Received.Sub(result.Requested)
	s.mu.Lock()
	defer s.mu.Unlock()
	src.next = result.Requested.Add(max(s.spacing, took+min(restFactor*took, maxRest)))
	if result.Err == nil || ctx.Err() == nil { // One reader's cancellation must not fail the others.
		src.latest = &result
		src.latestNumber = src.started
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
			return src.readers == 0 && now.After(src.next)
		})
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
	src.readers--
	if src.readers == 0 {
		src.latest = nil
	}
}
