package evict

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/l2adapter"
	"github.com/kvctrl/kvctrl/internal/l2policy"
	"github.com/kvctrl/kvctrl/internal/l2type"
)

// This file learns from complete rounds. LMCache confirms every delete, so a delete that no cache event reports has two
// explanations: the file was already gone, or the storage has rejected the request. An adapter that reports other
// deletes of the same round can delete, so its unreported keys are gone. If it reports none, the next round adds a
// probe: one newer key, which probably exists. In a shared pool, that key may be one that another server has stored.

const (
	// minSuspension doubles with each consecutive failure, up to maxSuspension.
	minSuspension = time.Minute
	maxSuspension = 15 * time.Minute
	// historyTTL is how long a failure is remembered after its suspension has ended.
	historyTTL = time.Hour
	// attemptsTTL is how long the unreported deletes of a key are remembered while no round repeats them.
	attemptsTTL = 20 * time.Minute
	// maxUnreportedDeletes is how many rounds in a row may fail to report a key, while they report others, before the
	// key is assumed not to exist. One round is enough if an entire round went unreported before.
	maxUnreportedDeletes = 3
)

// probePositions holds where successive probes are taken from a pool's LRU order, from 0 for the oldest copy to 1 for
// the newest. A newer copy is more likely to exist, but also more valuable.
var probePositions = [...]float64{1.0 / 2, 15.0 / 16, 1}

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

// poolHistory tracks the deletes of one goal in one pool that were confirmed but not reported.
type poolHistory struct {
	suspension
	// silent holds the IDs of the servers that reported none of their latest ordinary victims. Only a shared pool can
	// have more than one.
	silent []string
	// failedProbes counts the consecutive rounds in which such a server did not report a probe either.
	failedProbes int
	// substitute is the ID of a server that takes over the deletes of the silent ones, or empty. A native adapter
	// reports only the keys that it has stored, so it stays silent if those are all gone. The substitute has reported a
	// delete in the same shared pool, so its response can be trusted for the keys of others.
	substitute string
	// unreported holds the keys whose deletes were not reported. The rounds of a limit overlap, so a round without
	// the key leaves its entry alone.
	unreported map[chunks.Name]attempts
}

// attempts counts the consecutive rounds that reported other deletes, but not that of one key.
type attempts struct {
	count  int
	latest time.Time
}

func (h *poolHistory) needsProbes() bool { return len(h.silent) > 0 && h.substitute == "" }

func (h *poolHistory) isSilent(serverID string) bool { return slices.Contains(h.silent, serverID) }

func (h *poolHistory) markSilent(serverID string) {
	if !h.isSilent(serverID) {
		h.silent = append(h.silent, serverID)
	}
}

func (h *poolHistory) probePosition() float64 {
	return probePositions[min(h.failedProbes, len(probePositions)-1)]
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
	for _, gone := range groupByPool(missing) {
		p.Logger.Warn("removing keys from the index whose files no longer exist",
			"server", gone.pool.Instance, "backend", gone.pool.Backend, "keys", len(gone.keys))
	}
	return missing
}

// updateHistory records which of a pool's deletes were not reported, and returns those whose keys are gone.
func (p *planner) updateHistory(pool goalPool, requests []*request,
	reports map[l2adapter.Adapter]adapterReports, probed bool) (missing []victim) {
	previous := p.histories[pool]
	if previous == nil {
		previous = &poolHistory{}
	}
	history := &poolHistory{suspension: suspension{since: p.Now()}, unreported: map[chunks.Name]attempts{}}
	inPool := func(v *victim) bool { return v.goal.goalID == pool.goal && v.pool == pool.Pool }
	stall := &l2policy.Stall{Cause: l2policy.Unreported}
	var unproven *request // a request to an adapter that has reported nothing
	var proven []string   // the servers that have reported something
	// If the silent servers have all reported their probes, another one that falls silent is no reason to pause.
	probeFailed := false
	for _, q := range requests {
		reported := reports[q.Adapter]
		if reported.all > 0 {
			proven = append(proven, q.Server)
		}
		for _, v := range q.unreported {
			if !inPool(&v) {
				continue
			}
			count := previous.unreported[v.Name()].count
			if reported.all == 0 {
				unproven = q
				probeFailed = probeFailed || probed && (previous.isSilent(q.Server) || len(previous.silent) == 0)
				history.markSilent(q.Server)
				p.recordFailure(&v, stall)
			} else if count++; count >= maxUnreportedDeletes || previous.isSilent(q.Server) {
				missing = append(missing, v)
				if reported.all == reported.probes { // The next round probably meets missing files too.
					history.markSilent(q.Server)
					history.failedProbes = previous.failedProbes
				}
				continue
			}
			history.unreported[v.Name()] = attempts{count: count, latest: p.Now()}
		}
		for i := 0; i < len(q.victims) && len(previous.unreported) > 0; i++ {
			if inPool(&q.victims[i]) {
				delete(previous.unreported, q.victims[i].Name())
			}
		}
	}
	for name, earlier := range previous.unreported {
		if p.Since(earlier.latest) < attemptsTTL {
			history.unreported[name] = earlier
		}
	}

	switch {
	case unproven == nil:
	case len(proven) > 0 && l2type.Of(pool.Backend).Reports == l2type.ReportsOwnKeys:
		history.substitute = proven[0]
	default:
		for _, id := range previous.silent {
			if !slices.Contains(proven, id) { // It may have had no request in this round.
				history.markSilent(id)
			}
		}
		history.failedProbes = 0
		if len(previous.silent) > 0 {
			history.failedProbes, history.suspension = previous.failedProbes, previous.suspension
		}
		if probeFailed {
			history.failedProbes++
		}
		if probeFailed && history.failedProbes >= len(probePositions)-1 {
			history.extend(p.Now())
			p.warnUnreported(unproven, history.delay/urgency[pool.goal.reason])
		}
	}
	if len(history.silent) == 0 && len(history.unreported) == 0 {
		delete(p.histories, pool)
	} else {
		p.histories[pool] = history
	}
	return missing
}

// warnUnreported logs, at most once a minute, that a pool is suspended.
func (p *planner) warnUnreported(q *request, delay time.Duration) {
	if !p.warnedAt.IsZero() && p.Since(p.warnedAt) < time.Minute {
		return
	}
	p.warnedAt = p.Now()
	p.Logger.Warn("MP server confirmed an eviction but reported no deleted key",
		"server", q.Server, "backend", q.Backend, "keys", len(q.victims), "retry_in", delay,
		"hint", "check that the files exist, and that the server may delete them and can send its events")
}
