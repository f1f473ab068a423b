package share

import (
	"container/list"
	"context"
	"sync"
)

// Semaphore makes the requests that exceed a share wait. Those for one target proceed in order of arrival, and never
// hold up others. The caller must bound the number of waiting requests.
//
// Concurrency: all methods may be called from any goroutine.
type Semaphore struct {
	mu      sync.Mutex
	ledger  ledger
	waiters list.List // of *waiter; each would exceed a limit
}

type waiter struct {
	target   Target
	acquired chan struct{}
}

// NewSemaphore returns a semaphore whose slots are all free.
func NewSemaphore(limits Limits) *Semaphore { return &Semaphore{ledger: newLedger(limits)} }

// Acquire waits for a slot, which the caller must release. If ctx ends first, the error names the exhausted share.
func (s *Semaphore) Acquire(ctx context.Context, t Target) error {
	s.mu.Lock()
	if s.tryAcquire(t) {
		s.mu.Unlock()
		return nil
	}
	w := &waiter{target: t, acquired: make(chan struct{})}
	position := s.waiters.PushBack(w)
	s.mu.Unlock()

	select {
	case <-w.acquired:
	case <-ctx.Done():
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-w.acquired:
		return nil
	default:
		s.waiters.Remove(position)
		return s.ledger.check(t, 1)
	}
}

// Release frees a slot.
func (s *Semaphore) Release(t Target) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ledger.add(t, -1)
	for position := s.waiters.Front(); position != nil && s.ledger.used < s.ledger.limits.Total; {
		next := position.Next()
		if w := position.Value.(*waiter); s.tryAcquire(w.target) {
			s.waiters.Remove(position)
			close(w.acquired)
		}
		position = next
	}
}

func (s *Semaphore) tryAcquire(t Target) bool {
	_, exceeded := s.ledger.exceeds(t, 1)
	if !exceeded {
		s.ledger.add(t, 1)
	}
	return !exceeded
}
