package panics

import (
	"context"
	"errors"
	"io"
	"sync"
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
			go func() {
				defer Recover(ctx)
				faultyWork()
			}()
			<-ctx.Done()
			return nil
		},
		"before a wait for goroutines": func(ctx context.Context, _ *Guard) error {
			var running sync.WaitGroup
			defer running.Wait()
			defer Recover(ctx)
			running.Go(func() { <-ctx.Done() })
			panic("planted bug")
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				guard, runs, began := NewGuard(), 0, time.Now()
				err := guard.Supervise(t.Context(), logger, "task", func(ctx context.Context) error {
					if runs++; runs <= 2 {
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
		defer Recover(ctx)
		panic("planted bug")
	})
}
