package evict

import (
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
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

// suspension pauses deletes after consecutive failures. The zero value pauses nothing.
type suspension struct {
	delay time.Duration
	since time.Time
}

func (s suspension) extended(now time.Time) suspension {
	return suspension{delay: min(max(2*s.delay, minSuspension), maxSuspension), since: now}
}

// urgency divides the length of a suspension. A pool above its limit may fill a disk, so it waits 2 s to 30 s.
var urgency = [...]time.Duration{overQuota: 1, overLimit: 30, idle: 6}

// active reports whether deletes for a reason are suspended.
func (s suspension) active(now time.Time, why reason) bool {
	return now.Sub(s.since) < s.delay/urgency[why]
}

func (s suspension) expired(now time.Time) bool { return now.Sub(s.since) > s.delay+historyTTL }

// runningAdapter identifies an adapter during one run of its server, so that a restart ends its suspension.
type runningAdapter struct {
	l2adapter.Adapter
	registration uint64
	incarnation  int64
}

func (p *planner) adapterOf(server directory.Server, backend string) runningAdapter {
	adapter := l2adapter.Adapter{Server: server.ID, Backend: backend}
	return runningAdapter{Adapter: adapter, registration: server.RegistrationID,
		incarnation: p.Directory.Incarnation(server.ID)}
}

// recordRequests updates the suspensions of adapters with a round whose requests have returned. Victims that were not
// deleted need not wait for the reports of the others.
func (p *planner) recordRequests(r *round) {
	for _, q := range r.allRequests() {
		adapter := p.adapterOf(q.server, q.Backend)
		switch {
		case q.succeeded:
			delete(p.failing, adapter)
			p.recordAssumptions(q.assumed)
			p.recordRetries(q.retried)
			continue
		case plan.IsPaused(q.err):
			p.recordFailure(&l2policy.Stall{Cause: l2policy.Paused}, q.selected...)
		case q.err != nil:
			p.failing[adapter] = p.failing[adapter].extended(p.Now())
			p.recordFailure(&l2policy.Stall{Cause: l2policy.RequestsFail, Error: q.err.Error()}, q.victims...)
		}
		p.releaseVictims(q)
	}
}

// recordOutcome learns from a complete round, and returns the victims that leave the index without a report.
func (p *planner) recordOutcome(r *round) (missing []victim) {
	var retried []victim
	for _, v := range p.updateHistories(r) {
		if p.isRefuted(v.pool) {
			retried = append(retried, v)
		} else {
			missing = append(missing, v)
		}
	}
	maps.DeleteFunc(p.failing, func(_ runningAdapter, s suspension) bool { return s.expired(p.Now()) })
	maps.DeleteFunc(p.histories, func(_ goalPool, h poolHistory) bool { return h.expired(p.Now()) })
	p.recordRetries(retried)
	for _, removed := range groupByPool(missing) {
		p.Logger.Warn("removing keys from the index whose files no longer exist",
			"server", removed.pool.Instance, "backend", removed.pool.Backend, "keys", len(removed.keys))
	}
	return missing
}
