package heal

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/repair"
	"github.com/kvctrl/kvctrl/coordinator/servers"
)

// repairL1 runs the planner of the L1 repairs until ctx ends.
func (h *Healer) repairL1(ctx context.Context, inbox *repair.Inbox) {
	perform := func(ctx context.Context, action plan.Action, _ func(plan.Observation) bool) {
		switch a := action.(type) {
		case *plan.Propose:
			a.Result, a.Err = h.commit(ctx, a.Entry)
		case *plan.CountL1:
			a.Census, a.Err = h.opts.L1Servers.CountL1(ctx, a.Server)
		case *plan.ProbeL1:
			a.FoundAll, a.Err = h.opts.L1Servers.ProbeL1(ctx, a.Server, a.Prompt)
			if requestErr, ok := errors.AsType[*servers.Error](a.Err); ok {
				a.Err = &plan.Error{Failure: requestErr.Failure, Message: a.Err.Error()}
			}
		case *plan.AwaitBatch:
			select {
			case <-inbox.Arrived():
			case <-ctx.Done():
			}
		default:
			panic(fmt.Sprintf("bug: cannot perform an action of type %T", action))
		}
	}
	env := repair.Env{Directory: h.opts.Directory, Inbox: inbox, Logger: h.opts.Logger, NoPrefetch: h.opts.NoPrefetch}
	plan.Driver{Perform: perform}.Run(ctx, repair.New(env))
}
