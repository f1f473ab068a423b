package panics

import (
	"context"
	"errors"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// The delays before a task restarts. A disk may fill while eviction is down, so they stay short.
const (
	firstRestartDelay = time.Second
	maxRestartDelay   = 30 * time.Second
)

// restartKey is the context key of the function that reports a panic and cancels the supervised task.
type restartKey struct{}

// Supervise calls run and returns its error. If run panics or returns ErrPanicked, Supervise cancels its context and
// calls it again after a backoff, until ctx ends. A nil Guard calls run once and does not recover, so that simulations
// fail on any panic.
//
// run must release its locks with defer, and start its goroutines with a Group.
func (g *Guard) Supervise(ctx context.Context, logger hclog.Logger, task string,
	run func(context.Context) error) error {
	if g == nil {
		return run(ctx)
	}
	delays := backoff.Exponential{Initial: firstRestartDelay, Max: maxRestartDelay}
	for {
		if err := g.runOnce(ctx, logger, task, run); !errors.Is(err, ErrPanicked) {
			return err
		}
		if !backoff.Sleep(ctx, delays.Next()) {
			return nil
		}
	}
}

// runOnce returns the error of run, or ErrPanicked if any of its goroutines has panicked.
func (g *Guard) runOnce(ctx context.Context, logger hclog.Logger, task string,
	run func(context.Context) error) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	restart := func(cause any) {
		g.report(logger, task, cause)
		cancel(ErrPanicked)
	}
	if g.Run(logger, task, func() { err = run(context.WithValue(ctx, restartKey{}, restart)) }) != nil {
		return ErrPanicked
	}
	if errors.Is(context.Cause(ctx), ErrPanicked) {
		return ErrPanicked
	}
	return err
}
