package panics

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus/testutil"
)

func TestSupervise_RestartsAfterPanic(t *testing.T) {
	logger := hclog.NewNullLogger()
	for name, fail := range map[string]func(context.Context, *Guard) error{
		"in the task":       func(context.Context, *Guard) error { panic("planted bug") },
		"in a nested guard": func(_ context.Context, g *Guard) error { return g.Run(logger, "job", faultyWork) },
		"in a goroutine": func(ctx context.Context, _ *Guard) error {
			var running Group
			running.Attach(ctx)
			running.Go(faultyWork)
			<-ctx.Done()
			return nil
		},
		"in a goroutine that is awaited at once": func(context.Context, *Guard) error {
			var running Group
			running.Go(faultyWork)
			return running.Wait()
		},
		"before a wait for goroutines": func(ctx context.Context, _ *Guard) error {
			var running Group
			ctx = running.Attach(ctx)
			defer running.Stop()
			running.Go(func() { <-ctx.Done() })
			panic("planted bug")
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				guard, runs, began := NewGuard(), 0, time.Now()
				err := guard.Supervise(t.Context(), logger, "task", func(ctx context.Context) error {
					runs++
					if runs <= 2 {
						return fail(ctx, guard)
					}
					return io.EOF
				})
				if !errors.Is(err, io.EOF) {
					t.Errorf("Supervise = %v, want the error of the third run", err)
				}
				if got := testutil.ToFloat64(guard.Metrics()); got != 2 {
					t.Errorf("got %v panics, want 2", got)
				}
				if took := time.Since(began); took < 2*firstRestartDelay {
					t.Errorf("two restarts took %v, want at least %v", took, 2*firstRestartDelay)
				}
			})
		})
	}
}

func TestSupervise_NilGuardDoesNotRecover(t *testing.T) {
	defer func() {
		if recover() == nil {
			t.Error("got no panic, want that of the task")
		}
	}()
	var guard *Guard
	_ = guard.Supervise(t.Context(), hclog.NewNullLogger(), "task", func(ctx context.Context) error {
		var running Group
		ctx = running.Attach(ctx)
		defer running.Stop()
		running.Go(faultyWork)
		<-ctx.Done()
		return nil
	})
}

func TestGroup_ReturnsTheFirstError(t *testing.T) {
	var running Group
	ctx := running.Attach(t.Context())
	running.GoErr(func() error { <-ctx.Done(); return ctx.Err() })
	running.GoErr(func() error { return io.EOF })
	if err := running.Wait(); !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want the error that ended the context", err)
	}
}
