package simulation

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing/synctest"
	"time"
)

// goroutines lets production code that blocks and sleeps take part in a run. The queue keeps the clock of the synctest
// bubble at its own time, and runs an event only while all other goroutines are blocked. They reach the world through
// call, so the run stays deterministic.
type goroutines struct {
	queue  *queue
	timer  *time.Timer
	called chan struct{}

	mu      sync.Mutex
	pending []pendingCall
}

type pendingCall struct {
	name  string // orders the calls that arrive at the same time
	start func()
}

func newGoroutines(q *queue) *goroutines {
	return &goroutines{queue: q, timer: time.NewTimer(0), called: make(chan struct{}, 1)}
}

// advance lets the goroutines run until a time. It returns true early if they have made calls, which are then events.
func (g *goroutines) advance(until time.Duration) (called bool) {
	synctest.Wait()
	if len(g.called) == 0 && until > g.queue.now {
		g.timer.Reset(until - g.queue.now)
		select {
		case <-g.timer.C:
		case <-g.called:
		}
		synctest.Wait()
		g.queue.now = time.Since(epoch)
	}
	select {
	case <-g.called:
	default:
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	slices.SortFunc(g.pending, func(a, b pendingCall) int { return strings.Compare(a.name, b.name) })
	for _, call := range g.pending {
		g.queue.after(0, call.start)
	}
	called = len(g.pending) > 0
	g.pending = nil
	return called
}

// callWorld runs start as an event, and blocks until it or a later event has responded.
func callWorld[T any](ctx context.Context, g *goroutines, name string, start func(respond func(T, error))) (T, error) {
	type response struct {
		value T
		err   error
	}
	var none T
	if ctx.Err() != nil {
		return none, ctx.Err()
	}
	done := make(chan response, 1)
	g.mu.Lock()
	g.pending = append(g.pending, pendingCall{name, func() {
		start(func(value T, err error) { done <- response{value, err} })
	}})
	g.mu.Unlock()
	select {
	case g.called <- struct{}{}:
	default:
	}
	select {
	case r := <-done:
		return r.value, r.err
	case <-ctx.Done():
		return none, ctx.Err()
	}
}
