package repair

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/repair/l1repair"
)

// repairL1 runs the planner of the L1 repairs until ctx ends.
func (h *Repairer) repairL1(ctx context.Context, inbox *l1repair.Inbox) {
	perform := func(ctx context.Context, action plan.Action, _ func(plan.Observation) bool) {
		switch a := action.(type) {
		case *plan.Propose:
			a.Result, a.Err = h.commit(ctx, a.Entry)
		case *plan.CountL1:
			a.Census, a.Err = h.opts.L1Servers.CountL1(ctx, a.Server)
		case *plan.ProbeL1:
			foundAll, err := h.opts.L1Servers.ProbeL1(ctx, a.Server, a.Prompt)
			a.FoundAll = foundAll
			a.Err = planError(err)
		case *plan.ReadCounters:
			counters, err := h.opts.L1Servers.ReadL1Counters(ctx, a.Server, a.Salt)
			a.Counters = counters
			a.Err = planError(err)
		case *plan.AwaitBatch:
			select {
			case <-inbox.Arrived():
			case <-ctx.Done():
			}
		default:
			panic(fmt.Sprintf("bug: cannot perform an action of type %T", action))
		}
	}
	env := l1repair.Env{Directory: h.opts.Directory, Inbox: inbox, Logger: h.opts.Logger, NoPrefetch: h.opts.NoPrefetch}
	driver := plan.Driver{Perform: perform, Panics: h.opts.Panics, Logger: h.opts.Logger}
	_ = h.opts.Panics.Supervise(ctx, h.opts.Logger, "L1 repair", func(ctx context.Context) error {
		inbox.Reset()
		return driver.Run(ctx, "L1 repair", l1repair.New(env))
	})
}

// planError converts an error that wraps a *client.Error into a *plan.Error, and returns other errors unchanged.
func planError(err error) error {
	if requestErr, ok := errors.AsType[*client.Error](err); ok {
		return &plan.Error{Failure: requestErr.Failure, Message: err.Error()}
	}
	return err
}
