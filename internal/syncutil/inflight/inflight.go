// Package inflight counts operations in progress, and can be closed: then no new ones begin,
// and a caller can wait for the last one to end.
//
// Callers: cluster, httpapi.
package inflight

import (
	"context"
	"sync"
)

// Gate lets operations in until it is closed. The zero value is open. (A sync.WaitGroup
// does not do, because it must not be added to while someone waits for it to become zero.)
//
// Concurrency: any goroutine.
type Gate struct {
	mu     sync.Mutex
	inside int
	shut   bool
	empty  chan struct{} // created by Wait, closed when nobody is inside
}

// Enter reports whether the caller may continue. If so, it must call Leave when it is done.
func (g *Gate) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.shut {
		return false
	}
	g.inside++
	return true
}

// Leave ends what Enter began.
func (g *Gate) Leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.inside--; g.inside == 0 && g.empty != nil {
		close(g.empty)
		g.empty = nil
	}
}

// Close closes the gate. Operations that are inside continue until they leave.
func (g *Gate) Close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.shut = true
}

// Wait waits until nobody is inside and returns 0. If ctx ends first, it returns how many
// are still inside. Unless the gate is closed, others may enter meanwhile.
func (g *Gate) Wait(ctx context.Context) int {
	g.mu.Lock()
	if g.inside == 0 {
		g.mu.Unlock()
		return 0
	}
	if g.empty == nil {
		g.empty = make(chan struct{})
	}
	empty := g.empty
	g.mu.Unlock()
	select {
	case <-empty:
		return 0
	case <-ctx.Done():
		return g.Inside()
	}
}

// Inside returns how many have entered and not left.
func (g *Gate) Inside() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.inside
}
