package lifecycle

import (
	"errors"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/registry"
)

// admit counts a command toward the limits, and gives it a place in its member's queue. The caller holds mu, and must
// call release unless there is an error, which wraps ErrBusy. mayWait is true if other commands may be ahead of it.
func (r *Runner) admit(e *Execution) (mayWait bool, err error) {
	j := e.job
	if err := r.limits.admit(j, e.accepted); err != nil {
		e.releaseReserve = r.reserve.admit(j)
		if e.releaseReserve == nil {
			return false, err
		}
	}
	if j.Timeout > 0 {
		e.entry = r.queues.join(j, time.Now())
	}
	return e.releaseReserve != nil || r.limits.commands.held[j.Source.Instance] > 1, nil
}

// release undoes admit for a command that has ended. The caller holds mu.
func (r *Runner) release(e *Execution, ev registry.Event, err error) {
	if e.releaseReserve != nil {
		e.releaseReserve()
	} else {
		r.limits.release(e.job, e.accepted)
	}
	if e.entry == nil {
		return
	}
	how := dropped
	switch {
	case errors.Is(err, ErrBusy):
		how = expired
	case fault.HasResponded(&ev):
		how = served
	}
	r.queues.leave(e.entry, how, time.Now())
}

// EndTurn reports that the member is done with the command, so that the next one may run before this one's outcome is
// in the log.
func (e *Execution) EndTurn() {
	if e.entry == nil {
		return
	}
	e.runner.mu.Lock()
	defer e.runner.mu.Unlock()
	e.runner.queues.leave(e.entry, served, time.Now())
}

// TakeTurn is called by a QueuedTask whose turn has come. After an error, which wraps ErrBusy, the task must leave its
// queue at once and send nothing, so that a command with priority gets its turn in time.
func (e *Execution) TakeTurn() error {
	if e.entry == nil {
		return nil
	}
	e.runner.mu.Lock()
	defer e.runner.mu.Unlock()
	now := time.Now()
	if !e.entry.mustYield(now) {
		return nil
	}
	e.runner.queues.leave(e.entry, expired, now)
	return fmt.Errorf("%w for %.256q, and a clear or a release of all pins would have expired behind this one",
		ErrBusy, e.job.Source.Instance)
}
