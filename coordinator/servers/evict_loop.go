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

// reportedWithin is how long a server may take to report a delete. Servers send cache events every second,
// but an event may have to wait for a leader election.
const reportedWithin = 15 * time.Second

// Eviction configures when a tenant's keys are evicted from L2, and how many at a time.
type Eviction struct {
	Every     time.Duration // interval between quota checks; 0 disables eviction
	Ratio     float64       // fraction of a tenant's copies that one round evicts; a quota of 0 evicts all
	Watermark float64       // fraction of the quota at which eviction starts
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
	config     Eviction
	directory  evictionView
	registry   func() *registry.Registry
	operations *lifecycle.Runner
	gate       *gate
	// removePlacements removes copies from the directory whose deletion no cache event will report.
	removePlacements func(context.Context, chunks.Holder, []chunks.Key) error
	now              func() time.Time
	logger           hclog.Logger

	// Statistics, which outlive the term.
	passes        *loopstats.Loop
	copiesDeleted *atomic.Int64
	copiesFailed  *atomic.Int64

	// openRounds are not fully reported yet. Nothing more is evicted for their tenants.
	openRounds []*evictionRound
	// adapterBackoffs holds the adapters whose last delete request failed.
	adapterBackoffs map[serverAdapter]*evictionBackoff
	// poolHistories holds the pools in which confirmed deletes of a tenant were not reported.
	poolHistories map[tenantPool]*poolHistory
	warnings      loglimit.Limiter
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

// evict is the leader task that enforces quotas.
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

// run runs one pass per interval until ctx ends.
func (e *evictor) run(ctx context.Context) {
	delay := max(e.config.Every, e.previousLeaderReportsDue())
	for backoff.For(ctx, delay) {
		e.runPass(ctx)
		delay = e.config.Every
	}
}

// previousLeaderReportsDue returns how much longer servers may take to report the previous leader's last
// eviction. Until then, usage may still include deleted copies.
func (e *evictor) previousLeaderReportsDue() time.Duration {
	started, found := newestOperation(e.registry(), registry.CommandEvict)
	if !found {
		return 0
	}
	return min(started.Add(reportedWithin).Sub(e.now()), reportedWithin)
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
