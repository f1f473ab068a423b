package servers

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
	"github.com/kvctrl/kvctrl/registry"
)

// Eviction configures when a tenant's keys are evicted from L2, and how many at a time.
type Eviction struct {
	// Every is the interval between two quota checks. 0 disables eviction.
	Every time.Duration
	// Ratio is the fraction of a tenant's L2 copies that one round evicts. A tenant with a quota of 0 loses all.
	Ratio float64
	// Watermark is the fraction of its quota that a tenant's usage must reach for eviction to start.
	Watermark float64
}

// evictor keeps tenants within their quotas during one leader term.
//
// Each pass plans one round for the tenants that are over quota (evict_plan.go), sends its deletes
// (evict_send.go), and checks whether earlier rounds have been reported (evict_outcome.go). The evictor
// remembers only its own requests, so a new leader starts without state.
//
// Concurrency: the goroutine that calls run owns the evictor's state. A round's requests belong to the
// goroutines that send them until the round's sent channel is closed.
type evictor struct {
	// config holds the check interval, the watermark and the eviction ratio.
	config Eviction
	// directory provides the tenants' usage, quotas and pins.
	directory evictionView
	// registry returns the operation records, in which a new leader finds the latest eviction.
	registry func() *registry.Registry
	// operations records each round as an operation and runs it in the background.
	operations *lifecycle.Runner
	// gate sends the delete requests.
	gate *gate
	// removePlacements removes copies from the directory whose deletion no cache event will report.
	removePlacements func(context.Context, chunks.Holder, []chunks.Key) error
	now              func() time.Time
	logger           hclog.Logger

	// passes records each completed quota check. It is Commander.Looks, and outlives the term.
	passes *loopstats.Loop
	// copiesDeleted counts the copies in successful requests, for Commander.Evicted.
	copiesDeleted *atomic.Int64
	// copiesFailed counts the copies in failed requests, for Commander.Evicted.
	copiesFailed *atomic.Int64

	// openRounds holds the rounds whose deletes are not all reported yet. Nothing more is evicted for their tenants.
	openRounds []*evictionRound
	// adapterBackoffs holds the adapters whose last delete request failed.
	adapterBackoffs map[serverAdapter]*evictionBackoff
	// poolHistories holds the pools in which confirmed deletes of a tenant were not reported.
	poolHistories map[tenantPool]*poolHistory
	// warnings limits the warning about unreported deletes to one per minute.
	warnings loglimit.Limiter
}

// newEvictor returns an evictor for one leader term.
func (c *Commander) newEvictor() *evictor {
	return &evictor{
		config:           c.opts.Eviction,
		directory:        c.opts.Directory,
		registry:         c.opts.Registry,
		operations:       c.commands,
		gate:             c.gate,
		removePlacements: c.removePlacements,
		now:              c.opts.Now,
		logger:           c.opts.Logger,
		passes:           &c.Looks,
		copiesDeleted:    &c.evicted.confirmed,
		copiesFailed:     &c.evicted.failed,
		adapterBackoffs:  map[serverAdapter]*evictionBackoff{},
		poolHistories:    map[tenantPool]*poolHistory{},
		warnings:         loglimit.Limiter{Every: time.Minute, Max: 1},
	}
}

// evict is the leader task that enforces the tenants' L2 quotas until ctx ends. It returns immediately if eviction
// is disabled, and always returns nil.
func (c *Commander) evict(ctx context.Context, _ uint64) error {
	if c.opts.Eviction.Every > 0 {
		c.newEvictor().run(ctx)
	}
	return nil
}

// Evicted returns the number of copies whose eviction servers have confirmed, and the number of copies in
// eviction requests that failed.
func (c *Commander) Evicted() (confirmed, failed int64) {
	return c.evicted.confirmed.Load(), c.evicted.failed.Load()
}

// run calls runPass after each interval config.Every until ctx ends. The first pass waits for initialDelay if that
// is longer.
func (e *evictor) run(ctx context.Context) {
	delay := max(e.config.Every, e.initialDelay())
	for backoff.Sleep(ctx, delay) {
		e.runPass(ctx)
		delay = e.config.Every
	}
}

// initialDelay returns how long a new leader must wait before its first quota check: the remainder of
// eventReportTimeout since the latest eviction began. Until then, usage may still include copies that the previous
// leader has deleted. The result is zero or negative if no wait is needed.
func (e *evictor) initialDelay() time.Duration {
	started, found := newestOperation(e.registry(), registry.CommandEvict)
	if !found {
		return 0
	}
	return min(started.Add(eventReportTimeout).Sub(e.now()), eventReportTimeout)
}

// runPass closes the rounds that are complete, and starts a round for the tenants that are over quota.
func (e *evictor) runPass(ctx context.Context) {
	now := e.now()
	e.openRounds = slices.DeleteFunc(e.openRounds, func(round *evictionRound) bool {
		return e.closeIfComplete(ctx, round, now)
	})
	round := e.planRound(ctx, now)
	if ctx.Err() != nil {
		return
	}
	e.passes.Done(e.now(), nil)
	if round.victimCount > 0 {
		e.startRound(ctx, round)
	}
}
