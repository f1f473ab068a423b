package panics

import (
	"context"
	"fmt"
	"runtime/debug"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
)

// Group starts goroutines whose panics are their owner's, so that the owner's guard covers them. Wait repeats such a
// panic. An owner that does not wait at once must call Attach. The zero value is ready to use.
type Group struct {
	goroutines errgroup.Group
	panicked   atomic.Pointer[string] // the first panic and its stack
	firstErr   atomic.Pointer[error]

	cancel  context.CancelFunc // set by Attach
	restart func(cause any)    // set by Attach within a supervised task
}

// Attach returns a context that ends when a goroutine panics or fails, or when Wait returns. If ctx belongs to a
// supervised task, a panic restarts that task at once, and Wait does not repeat it. Call Attach before Go.
func (g *Group) Attach(ctx context.Context) context.Context {
	g.restart, _ = ctx.Value(restartKey{}).(func(any))
	ctx, g.cancel = context.WithCancel(ctx)
	return ctx
}

// SetLimit makes Go block while n goroutines are running.
func (g *Group) SetLimit(n int) { g.goroutines.SetLimit(n) }

// Go calls f on a new goroutine.
func (g *Group) Go(f func()) {
	g.GoErr(func() error {
		f()
		return nil
	})
}

// GoErr is like Go for a function that can fail.
func (g *Group) GoErr(f func() error) {
	g.goroutines.Go(func() (err error) {
		defer func() {
			switch cause := recover(); {
			case cause != nil && g.restart != nil:
				g.restart(cause)
			case cause != nil:
				g.panicked.CompareAndSwap(nil, new(fmt.Sprintf("%v\n%s", cause, debug.Stack())))
				g.interrupt()
			case err != nil:
				g.firstErr.CompareAndSwap(nil, &err)
				g.interrupt()
			}
		}()
		return f()
	})
}

// Wait waits for all goroutines, and returns the first error.
func (g *Group) Wait() error {
	_ = g.goroutines.Wait() // Its error may be the result of interrupt.
	g.interrupt()
	if cause := g.panicked.Swap(nil); cause != nil {
		panic(*cause)
	}
	if err := g.firstErr.Swap(nil); err != nil {
		return *err
	}
	return nil
}

// Stop ends the context from Attach, and calls Wait. An owner defers it, so that its own panic also ends the group.
func (g *Group) Stop() {
	g.interrupt()
	_ = g.Wait() // An owner that needs the error calls Wait.
}

func (g *Group) interrupt() {
	if g.cancel != nil {
		g.cancel()
	}
}
