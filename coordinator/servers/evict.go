package servers

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/registry"
)

// Eviction configures when keys are evicted from L2, and how many at a time.
type Eviction struct {
	// Interval is the interval between two checks of quotas and idle times. 0 disables eviction.
	Interval time.Duration
	// Ratio is the fraction of a tenant's L2 copies that one round evicts. A tenant with a quota of 0 loses all.
	Ratio float64
	// Watermark is the fraction of its quota that a tenant's usage must reach for eviction to start.
	Watermark float64
	// Policy holds the limits of pools and the maximum idle time. It may be nil.
	Policy *l2policy.Policy
}

func (e Eviction) policy() l2policy.Policy {
	if e.Policy == nil || e.Interval <= 0 {
		return l2policy.Policy{}
	}
	return *e.Policy
}

// evict is the leader task that runs the eviction planner until ctx ends.
func (c *Commander) evict(ctx context.Context, _ uint64) error {
	config := c.opts.Eviction
	if config.Interval <= 0 {
		return nil
	}
	defer c.storage.pools.Store(nil)
	_, inherited := newestOperation(c.opts.Registry(), registry.CommandEvict)
	err := c.driver().Run(ctx, "eviction", evict.New(evict.Env{
		Directory: c.opts.Directory,
		Logger:    c.opts.Logger,
		Interval:  config.Interval,
		Ratio:     config.Ratio,
		Watermark: config.Watermark,
		Policy:    config.policy(),
		Policies:  c.policies,
		Inherited: inherited,
		ClusterTime: func(time.Time) (time.Time, bool) {
			synced := c.opts.Clock.Synced()
			return c.opts.Now(), synced
		},
		OnReport: func(pools []l2policy.PoolReport) { c.storage.pools.Store(&pools) },
		Stopping: func() bool { return ctx.Err() != nil },
		OnPass:   func() { c.EvictionStats.Done(c.opts.Now(), nil) },
		OnRequest: func(copies int, succeeded bool) {
			if succeeded {
				c.evicted.confirmed.Add(int64(copies))
			} else {
				c.evicted.failed.Add(int64(copies))
			}
		},
	}))
	if err != nil {
		c.EvictionStats.Done(c.opts.Now(), err)
	}
	return err
}

// Evicted returns the number of copies whose eviction servers have confirmed, and the number of copies in
// eviction requests that failed.
func (c *Commander) Evicted() (confirmed, failed int64) {
	return c.evicted.confirmed.Load(), c.evicted.failed.Load()
}

// performOperation runs a planner as a command, so that the log records it and no later leader repeats it.
func (c *Commander) performOperation(ctx context.Context, a *plan.Operation) {
	var servers []registry.WorkerRef
	for _, id := range a.Servers {
		servers = append(servers, registry.WorkerRef{Instance: id})
	}
	ran := make(chan error, 1)
	work := func(turn *lifecycle.Execution) (registry.EventFinish, error) {
		if err := turn.Begin(servers); err != nil {
			return registry.EventFinish{}, err
		}
		// The planner must also end with its parent, whose replacement would not know of its deletes.
		plannerCtx, cancel := context.WithCancel(turn.Context())
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		err := c.driver().Run(plannerCtx, string(a.Kind), a.Planner)
		ran <- err
		switch {
		case err != nil:
			failure := registry.EventFinish{State: registry.EventFailed, Cause: jobs.CauseInternal, Detail: err.Error()}
			return failure, nil
		case a.Result.State == "": // If the term has ended, the next leader marks the operation as interrupted instead.
			return registry.EventFinish{State: registry.EventPartial, Cause: "partial"}, nil
		}
		return a.Result, nil
	}
	operation := lifecycle.Job{
		ID:     NewEventID(a.Kind),
		Kind:   a.Kind,
		Source: registry.Target{Location: a.Location},
		Tokens: a.Size,
	}
	const detach = false
	_, err := c.commands.Do(ctx, operation, detach, func() (lifecycle.Work, error) { return work, nil })
	select {
	case plannerErr := <-ran:
		a.Started = true
		a.Panicked = plannerErr != nil
	default:
		a.Err = err
	}
}
