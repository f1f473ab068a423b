package executor

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Progress reports which log entries the registry has applied; *fsm.FSM implements it.
type Progress interface {
	Applied() uint64
	WaitApplied(ctx context.Context, index uint64) error
}

const (
	// indexRecheck is how often awaitIndex checks while no entry is applied, since conditions also depend on time.
	indexRecheck = 20 * time.Millisecond
	// eagerWait is how long awaitIndex checks after every entry. A busy fleet applies thousands per second, so a longer
	// wait checks only every indexRecheck.
	eagerWait = 200 * time.Millisecond
)

// awaitIndex waits for a condition on the index, and reports whether it became true before the timeout, the
// command's deadline or the end of ctx.
func (op *operation) awaitIndex(ctx context.Context, timeout time.Duration, condition func() bool) bool {
	ctx, cancel := context.WithTimeout(ctx, min(timeout, time.Until(op.deadline)))
	defer cancel()
	progress := op.executor.opts.Progress
	began := time.Now()
	for progress != nil && ctx.Err() == nil && time.Since(began) < eagerWait {
		applied := progress.Applied()
		if condition() {
			return true
		}
		recheck, cancel := context.WithTimeout(ctx, indexRecheck)
		if err := progress.WaitApplied(recheck, applied+1); err != nil {
			<-recheck.Done() // A state machine that has stopped fails at once.
		}
		cancel()
	}
	for !condition() {
		if !backoff.Sleep(ctx, indexRecheck) {
			return condition()
		}
	}
	return true
}
