package replica

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// This file checks for problems in the background, so that a replica knows how long each has lasted.

const (
	clusterCheckInterval = 2 * time.Second
	fleetCheckInterval   = 5 * time.Second
	// reusePerInstance is how long a check of the fleet stays current, for each server or worker. A check takes a few
	// microseconds per instance, so background checks and scrapes together use under 0.1% of a core in any fleet.
	reusePerInstance = 10 * time.Millisecond
	maxReuse         = time.Minute
)

// problemWatch is the history of the problems of one process.
type problemWatch struct {
	cluster, fleet *problem.Tracker // nil until WatchProblems is called
	latest         atomic.Pointer[fleetCheck]
	ofLeader       atomic.Pointer[fleetCheck] // see fetchLeaderProblems
}

// fleetCheck is the result of checkFleet.
type fleetCheck struct {
	findings []problem.Finding
	at       time.Time
	size     int // number of servers and workers
}

// WatchProblems makes all servers of this process report a condition only once it has outlasted its normal time.
// Without it, they report every condition immediately. Call it on one server before any starts serving, and run the
// returned function for as long as they do.
func (s *Server) WatchProblems() (run func(context.Context) error) {
	watch := &s.opts.Planes.watch
	watch.cluster = &problem.Tracker{}
	watch.fleet = &problem.Tracker{}
	return func(ctx context.Context) error {
		var checks panics.Group // A check of the fleet can wait for the leader, so it has its own goroutine.
		ctx = checks.Attach(ctx)
		defer checks.Stop()
		checks.Go(func() {
			for backoff.Sleep(ctx, clusterCheckInterval) {
				s.checkCluster()
			}
		})
		checks.Go(func() {
			for backoff.Sleep(ctx, clusterCheckInterval) {
				s.fetchLeaderProblems(ctx)
			}
		})
		for backoff.Sleep(ctx, fleetCheckInterval) {
			s.recentFleetProblems(ctx)
		}
		return nil
	}
}

// recentFleetProblems returns the problems of all planes. In a large fleet, it reuses a recent check.
func (s *Server) recentFleetProblems(ctx context.Context) []problem.Finding {
	watch := &s.opts.Planes.watch
	if latest := watch.latest.Load(); latest != nil && watch.fleet != nil {
		if time.Since(latest.at) < min(time.Duration(latest.size)*reusePerInstance, maxReuse) {
			return latest.findings
		}
	}
	return s.checkFleet(ctx, &Status{NodeID: s.opts.Node.NodeID()})
}
