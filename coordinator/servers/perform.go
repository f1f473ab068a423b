package servers

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
)

// This file carries out the actions of planners.

// driver returns the driver that runs the Commander's planners.
func (c *Commander) driver() plan.Driver {
	return plan.Driver{
		Observe: c.opts.Directory.ObserveDeletes, Perform: c.perform, Panics: c.opts.Panics, Logger: c.opts.Logger,
	}
}

// perform implements plan.Driver.Perform.
func (c *Commander) perform(ctx context.Context, action plan.Action, step func(plan.Observation) bool) {
	switch a := action.(type) {
	case *plan.Propose:
		c.performPropose(ctx, a)
	case *plan.AwaitJob:
		select {
		case <-c.jobs.wakeup:
		case <-ctx.Done():
		}
	case *plan.ResolveParents:
		c.resolveParents(ctx, a)
	case *plan.Sample:
		a.Status = client.Status(ctx, c.opts.Client, a.Server)
	case *plan.Prefetch:
		submitted, err := c.opts.Client.Prefetch(ctx, a.Server, a.Prompt)
		a.ID = submitted.ID
		a.Err = planError(err)
	case *plan.Poll:
		a.Result, a.Ended = client.Poll(ctx, c.opts.Client, a.Server, a.ID)
	case *plan.List:
		c.performList(ctx, a)
	case *plan.ListAdapters:
		c.performListAdapters(ctx, a)
	case *plan.ReadCounters:
		counters, err := c.opts.Client.ReadL1Counters(ctx, a.Server, a.Salt)
		a.Counters = counters
		a.Err = planError(err)
	case *plan.Operation:
		c.performOperation(ctx, a)
	case *plan.ConfirmErasure:
		if c.opts.ConfirmErasure != nil {
			a.Replicas = c.opts.ConfirmErasure(ctx, a.Request)
		}
	case *plan.Abandon:
		client.Abandon(c.opts.Client, a.ServerID, a.ID)
	case *plan.Delete:
		result, err := c.gate.delete(ctx, a.Server, func() (plan.Deletion, error) {
			if !step(plan.Barrier{Delete: a}) {
				return plan.Deletion{}, context.Canceled
			}
			return a.Deletion, a.Veto
		})
		a.Deleted = result.Deleted
		a.Skipped = result.Skipped
		a.Err = planError(err)
	default:
		panic(fmt.Sprintf("bug: cannot perform an action of type %T", action))
	}
}

func (c *Commander) performPropose(ctx context.Context, a *plan.Propose) {
	propose := func(ctx context.Context) (cluster.Applied, error) { return c.opts.Log.Propose(ctx, a.Entry) }
	var applied cluster.Applied
	if a.Retry {
		applied, a.Err = cluster.Commit(ctx, propose)
	} else {
		ctx, cancel := context.WithTimeout(ctx, commitTimeout)
		defer cancel()
		applied, a.Err = propose(ctx)
	}
	a.Result = applied.Result
	a.Repeated = applied.Repeated
}

// planError converts an error that wraps an *Error into a *plan.Error, and returns other errors unchanged.
func planError(err error) error {
	requestErr, ok := errors.AsType[*client.Error](err)
	if !ok {
		return err
	}
	return &plan.Error{
		Failure:  requestErr.Failure,
		Withheld: errors.Is(err, errGateClosed),
		Paused:   errors.Is(err, statecheck.ErrUncertain),
		Message:  err.Error(),
	}
}
