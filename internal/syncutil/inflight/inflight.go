// Package inflight tracks in-flight operations for a graceful shutdown: a server stops admitting new operations and
// waits for the running operations to finish.
package inflight

import (
	"context"
	"sync"
)

// Gate counts in-flight operations, and admits new operations until it is closed. The zero value is open. Unlike with
// a sync.WaitGroup, operations may start while another goroutine calls Wait.
//
// Concurrency: safe for concurrent use.
type Gate struct {
	mu     sync.Mutex
	active int // number of in-flight operations
	closed bool
	idle   chan struct{} // created by Wait; closed when active drops to 0
}

// Enter starts an operation. It returns false if the gate is closed. If Enter returns true, the caller must call Leave
// when the operation ends.
func (g *Gate) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.active++
	return true
}

// Leave ends an operation that Enter admitted.
func (g *Gate) Leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.active--
	if g.active == 0 && g.idle != nil {
		close(g.idle)
		g.idle = nil
	}
}

// Close makes all later calls of Enter return false. In-flight operations continue.
func (g *Gate) Close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.closed = true
}

// Wait blocks until no operation is in flight, and returns 0. If ctx ends first, Wait returns the number of in-flight
// operations. New operations can start during the wait unless the gate is closed.
func (g *Gate) Wait(ctx context.Context) int {
	g.mu.Lock()
	if g.active == 0 {
		g.mu.Unlock()
		return 0
	}
	if g.idle == nil {
		g.idle = make(chan struct{})
	}
	idle := g.idle
	g.mu.Unlock()
	select {
	case <-idle:
		return 0
	case <-ctx.Done():
		return g.Inside()
	}
}

// Inside returns the number of in-flight operations.
func (g *Gate) Inside() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.active
}
