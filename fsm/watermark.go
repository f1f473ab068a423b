package fsm

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
)

// Watermark holds the most recently published index and wakes the goroutines that wait for that index.
// The zero value is at index 0.
//
// Concurrency: only one goroutine at a time may call Publish and Fail. Any goroutine may call the other methods.
type Watermark struct {
	reached atomic.Uint64 // the published index; written under mu, read without mu

	mu      sync.Mutex
	waiters []indexWaiter
	failure error // the error of the first call of Fail
}

// indexWaiter is a blocked call of Wait.
type indexWaiter struct {
	index  uint64     // the index that the caller waits for
	result chan error // receives the result of Wait; buffered, so a send never blocks
}

// Reached returns the most recently published index.
func (m *Watermark) Reached() uint64 { return m.reached.Load() }

// Publish sets the index and wakes the waiters whose index has been reached. The caller's earlier writes are visible
// to every caller of Reached or Wait that observes the index. The index may decrease, for example when a restore
// replaces the state with an older state.
//
// Cost: linear in the number of waiters.
func (m *Watermark) Publish(index uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.reached.Store(index)
	m.wake(nil, func(w indexWaiter) bool { return w.index <= index })
}

// Fail makes every current and future call of Wait return err, unless the call's index has already been reached.
// Only the first call of Fail has an effect.
func (m *Watermark) Fail(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.failure == nil {
		m.failure = err
		m.wake(err, func(indexWaiter) bool { return true })
	}
}

// wake sends result to the waiters for which match returns true, and removes those waiters. The caller holds m.mu.
func (m *Watermark) wake(result error, match func(indexWaiter) bool) {
	m.waiters = slices.DeleteFunc(m.waiters, func(w indexWaiter) bool {
		if !match(w) {
			return false
		}
		w.result <- result
		return true
	})
}

// Wait blocks until the published index is at least index, and then returns nil. If Fail is called or ctx ends first,
// Wait returns the error that was passed to Fail, or the context's cause.
func (m *Watermark) Wait(ctx context.Context, index uint64) error {
	if m.reached.Load() >= index {
		return nil
	}
	result := make(chan error, 1)
	m.mu.Lock()
	switch {
	case m.reached.Load() >= index:
		result <- nil
	case m.failure != nil:
		result <- m.failure
	case ctx.Err() == nil:
		m.waiters = append(m.waiters, indexWaiter{index: index, result: result})
	}
	m.mu.Unlock()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		m.mu.Lock()
		defer m.mu.Unlock()
		m.wake(nil, func(w indexWaiter) bool { return w.result == result })
		return context.Cause(ctx)
	}
}
