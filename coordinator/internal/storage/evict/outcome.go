package evict

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/l2adapter"
	"github.com/kvctrl/kvctrl/internal/l2policy"
)

// This file learns from complete rounds: it suspends the adapters whose requests fail, and passes the deletes that no
// cache event has reported to the history of their pool (history.go).

const (
	// minSuspension doubles with each consecutive failure, up to maxSuspension.
	minSuspension = time.Minute
	maxSuspension = 15 * time.Minute
	// historyTTL is how long a failure is remembered after its suspension has ended.
	historyTTL = time.Hour
)

// suspension pauses deletes after consecutive failures.
type suspension struct {
	delay time.Duration
	since time.Time
}

func (s *suspension) extend(now time.Time) {
	s.delay = min(max(2*s.delay, minSuspension), maxSuspension)
	s.since = now
}

// urgency divides the length of a suspension. A pool above its limit may fill a disk, so it waits 2 s to 30 s.
var urgency = [...]time.Duration{overQuota: 1, overLimit: 30, idle: 6}

// active reports whether deletes for a reason are suspended.
func (s *suspension) active(now time.Time, why reason) bool {
	return now.Sub(s.since) < s.delay/urgency[why]
}

func (s *suspension) expired(now time.Time) bool { return now.Sub(s.since) > s.delay+historyTTL }

// adapterFailure suspends an adapter, but only until its server restarts.
type adapterFailure struct {
	suspension
	process process
}

// process identifies one run of a server.
type process struct {
	registration uint64
	incarnation  int64
}

func (p *planner) processOf(server directory.Server) process {
	return process{registration: server.Lease, incarnation: p.Directory.Incarnation(server.ID)}
}

// adapterReports counts the deletes of one round that an adapter has reported.
type adapterReports struct{ all, probes int }

// reportsByAdapter sums the reports of the round's requests.
func (r *round) reportsByAdapter() map[l2adapter.Adapter]adapterReports {
	reports := map[l2adapter.Adapter]adapterReports{}
	for _, requests := range r.requests {
		for _, q := range requests {
			sum := reports[q.Adapter]
			reports[q.Adapter] = adapterReports{all: sum.all + q.reported, probes: sum.probes + q.reportedProbes}
		}
	}
	return reports
}

// recordRequests updates the suspensions of adapters with a round whose requests have returned. Victims that were not
// deleted need not wait for the reports of the others.
func (p *planner) recordRequests(r *round) {
	for _, q := range r.allRequests() {
		switch q.state {
		case succeeded:
			delete(p.failing, q.Adapter)
			p.recordAssumptions(q.assumed)
			p.recordRetries(q.retried)
			continue
		case paused:
			for i := range q.selected {
				p.recordFailure(&q.selected[i], &l2policy.Stall{Cause: l2policy.Paused})
			}
		case failed:
			failure, process := p.failing[q.Adapter], p.processOf(q.server)
			if failure == nil || failure.process != process {
				failure = &adapterFailure{process: process}
				p.failing[q.Adapter] = failure
			}
			failure.extend(p.Now())
			stall := &l2policy.Stall{Cause: l2policy.RequestsFail, Error: q.err.Error()}
			for i := range q.victims {
				p.recordFailure(&q.victims[i], stall)
			}
		}
		p.releaseVictims(q)
	}
}

// recordOutcome updates the histories with a complete round, and returns the victims that are gone.
func (p *planner) recordOutcome(r *round) []victim {
	now := p.Now()
	var pools []goalPool // with a successful request, in order of first occurrence
	requestsOf := map[goalPool][]*request{}
	probed := map[goalPool]bool{}
	for _, q := range r.allRequests() {
		if q.state != succeeded {
			continue
		}
		for _, v := range q.victims {
			pool := goalPool{goal: v.goal.goalID, Pool: v.pool}
			known := requestsOf[pool]
			if len(known) == 0 {
				pools = append(pools, pool)
				probed[pool] = slices.Contains(v.goal.probed, v.pool)
			}
			if len(known) == 0 || known[len(known)-1] != q {
				requestsOf[pool] = append(known, q)
			}
		}
	}

	reports := r.reportsByAdapter()
	var missing []victim
	for _, pool := range pools {
		missing = append(missing, p.updateHistory(pool, requestsOf[pool], reports, probed[pool])...)
	}
	maps.DeleteFunc(p.failing, func(_ l2adapter.Adapter, f *adapterFailure) bool { return f.expired(now) })
	maps.DeleteFunc(p.histories, func(_ goalPool, h *poolHistory) bool { return h.expired(now) })

	var retried []victim
	missing = slices.DeleteFunc(missing, func(v victim) bool {
		if p.isRefuted(v.pool) {
			retried = append(retried, v)
		}
		return p.isRefuted(v.pool)
	})
	p.recordRetries(retried)
	for _, removed := range groupByPool(missing) {
		p.Logger.Warn("removing keys from the index whose files no longer exist",
			"server", removed.pool.Instance, "backend", removed.pool.Backend, "keys", len(removed.keys))
	}
	return missing
}
