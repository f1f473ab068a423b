package evict

import (
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file learns from complete rounds. LMCache confirms every delete, so a delete that no cache event reports has two
// explanations: the file was already gone, or the storage has rejected the request. An adapter that reports other
// deletes of the same round can delete, so its unreported keys are gone. If it reports none, the next round adds a
// probe: one newer key, which probably exists.

const (
	// minSuspension doubles with each consecutive failure, up to maxSuspension.
	minSuspension = time.Minute
	maxSuspension = 15 * time.Minute
	// historyTTL is how long a failure is remembered after its suspension has ended.
	historyTTL = time.Hour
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
	until time.Time
}

func (s *suspension) extend(now time.Time) {
	s.delay = min(max(2*s.delay, minSuspension), maxSuspension)
	s.until = now.Add(s.delay)
}

// active reports whether deletes are suspended. s may be nil.
func (s *suspension) active(now time.Time) bool { return s != nil && now.Before(s.until) }

func (s *suspension) expired(now time.Time) bool { return now.Sub(s.until) > historyTTL }

// poolHistory tracks the deletes of one tenant in one pool that were confirmed but not reported.
type poolHistory struct {
	suspension
	// silentServer is the ID of a server that reported none of its ordinary victims in the latest round, or empty.
	silentServer string
	// failedProbes counts the consecutive rounds in which that server did not report a probe either.
	failedProbes int
	// unreported counts, by key, the consecutive rounds that reported other deletes but not this one.
	unreported map[chunks.Name]int
}

func (h *poolHistory) probePosition() float64 {
	return probePositions[min(h.failedProbes, len(probePositions)-1)]
}

// adapterReports counts the deletes of one round that an adapter has reported.
type adapterReports struct{ all, probes int }

// reportsByAdapter sums the reports of the round's requests.
func (r *round) reportsByAdapter() map[Adapter]adapterReports {
	reports := map[Adapter]adapterReports{}
	for _, requests := range r.requests {
		for _, q := range requests {
			sum := reports[q.Adapter]
			reports[q.Adapter] = adapterReports{all: sum.all + q.reported, probes: sum.probes + q.reportedProbes}
		}
	}
	return reports
}

// recordOutcome updates the suspensions and histories with a complete round, and returns the keys that are gone.
func (p *planner) recordOutcome(r *round) []removal {
	now := p.Now()
	var pools []tenantPool // with a successful request, in order of first occurrence
	requestsOf := map[tenantPool][]*request{}
	for _, q := range r.allRequests() {
		switch q.state {
		case failed:
			if p.failing[q.Adapter] == nil {
				p.failing[q.Adapter] = &suspension{}
			}
			p.failing[q.Adapter].extend(now)
		case succeeded:
			delete(p.failing, q.Adapter)
			for _, v := range q.victims {
				pool := tenantPool{salt: v.Salt, Pool: v.pool}
				known := requestsOf[pool]
				if len(known) == 0 {
					pools = append(pools, pool)
				}
				if len(known) == 0 || known[len(known)-1] != q {
					requestsOf[pool] = append(known, q)
				}
			}
		}
	}

	reports := r.reportsByAdapter()
	var missing []victim
	for _, pool := range pools {
		missing = append(missing, p.updateHistory(pool, requestsOf[pool], reports)...)
	}
	maps.DeleteFunc(p.failing, func(_ Adapter, s *suspension) bool { return s.expired(now) })
	maps.DeleteFunc(p.histories, func(_ tenantPool, h *poolHistory) bool { return h.expired(now) })

	removals := groupByPool(missing)
	for _, gone := range removals {
		p.Logger.Warn("removing keys from the index whose files no longer exist",
			"server", gone.pool.Instance, "backend", gone.pool.Backend, "keys", len(gone.keys))
	}
	return removals
}

// updateHistory records which of a pool's deletes were not reported, and returns those whose keys are gone.
func (p *planner) updateHistory(pool tenantPool, requests []*request,
	reports map[Adapter]adapterReports) (missing []victim) {
	previous := p.histories[pool]
	if previous == nil {
		previous = &poolHistory{}
	}
	history := &poolHistory{suspension: suspension{until: p.Now()}}
	var unproven *request // a request to an adapter that has reported nothing
	for _, q := range requests {
		reported := reports[q.Adapter]
		for _, v := range q.unreported {
			if v.Salt != pool.salt || v.pool != pool.Pool {
				continue
			}
			count := previous.unreported[v.Name()]
			if reported.all == 0 {
				unproven = q
			} else if count++; count >= maxUnreportedDeletes || previous.silentServer == q.Server {
				missing = append(missing, v)
				if reported.all == reported.probes { // The next round probably meets missing files too.
					history.silentServer, history.failedProbes = q.Server, previous.failedProbes
				}
				continue
			}
			if history.unreported == nil {
				history.unreported = map[chunks.Name]int{}
			}
			history.unreported[v.Name()] = count
		}
	}

	if unproven != nil {
		history.silentServer, history.failedProbes = unproven.Server, 0
		if previous.silentServer != "" {
			history.failedProbes = previous.failedProbes + 1
		}
		if history.failedProbes >= len(probePositions)-1 {
			history.delay = previous.delay
			history.extend(p.Now())
			p.warnUnreported(unproven, history.delay)
		}
	}
	if history.silentServer == "" && len(history.unreported) == 0 {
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
