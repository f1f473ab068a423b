// Package indexwait lets goroutines wait until an index has been reached.
//
// It knows nothing of logs: a Mark is a number that one goroutine publishes, the goroutines that
// wait for it to reach a value, and an error that ends all waiting.
package indexwait

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
)

// Mark is the highest index reached. The zero value is at 0.
//
// Concurrency: Publish and Fail from one goroutine at a time, everything else from any.
type Mark struct {
	reached atomic.Uint64 // written under mu, read without it

	mu      sync.Mutex
	waiters []waiter
	failure error
}

type waiter struct {
	index uint64
	told  chan error // has room for the answer
}

// Reached returns the index published last.
func (m *Mark) Reached() uint64 { return m.reached.Load() }

// Publish announces that the index has been reached. Everything that its caller wrote
// before is visible to callers of Reached and Wait that learn of the index. An index may
// also go back (when a state is replaced by an older one); those who were notified before
// were told correctly at that time.
//
// Cost: one lock, a look at each waiter, and a wake-up for those whose index is reached.
func (m *Mark) Publish(index uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.reached.Store(index)
	m.tell(nil, func(w waiter) bool { return w.index <= index })
}

// Fail ends all waiting, now and later, for indexes that have not been reached. Only the
// first error is kept.
func (m *Mark) Fail(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.failure == nil {
		m.failure = err
		m.tell(err, func(waiter) bool { return true })
	}
}

// tell answers some of the waiters. The caller holds mu.
func (m *Mark) tell(answer error, whom func(waiter) bool) {
	m.waiters = slices.DeleteFunc(m.waiters, func(w waiter) bool {
		if !whom(w) {
			return false
		}
		w.told <- answer
		return true
	})
}

// Wait returns nil once the index has been reached, the error of Fail, or the
// cause of the context's end, whichever comes first.
func (m *Mark) Wait(ctx context.Context, index uint64) error {
	if m.reached.Load() >= index {
		return nil
	}
	told := make(chan error, 1)
	m.mu.Lock()
	switch {
	case m.reached.Load() >= index:
		told <- nil
	case m.failure != nil:
		told <- m.failure
	case ctx.Err() == nil:
		m.waiters = append(m.waiters, waiter{index, told})
	}
	m.mu.Unlock()
	select {
	case err := <-told:
		return err
	case <-ctx.Done():
		m.mu.Lock()
		defer m.mu.Unlock()
		m.tell(nil, func(w waiter) bool { return w.told == told })
		return context.Cause(ctx)
	}
}
