package evict

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
)

// This file decides what an unreported delete means. LMCache confirms every delete, so there are two explanations: the
// file was already gone, or the storage has rejected the request. An adapter that reports other deletes of the same
// round can delete, so its unreported keys are gone. One that reports none is silent, and the next round adds a probe:
// one newer key, which probably exists. In a shared pool, that key may be one that another server has stored.

const (
	// attemptsTTL is how long the unreported deletes of a key are remembered while no round repeats them.
	attemptsTTL = 20 * time.Minute
	// maxUnreportedDeletes is how many rounds in a row may fail to report a key, while they report others, before the
	// key is assumed not to exist. One round is enough if the adapter was silent before.
	maxUnreportedDeletes = 3
)

// probePositions holds where successive probes are taken from a pool's LRU order, from 0 for the oldest copy to 1 for
// the newest. A newer copy is more likely to exist, but also more valuable.
var probePositions = [...]float64{1.0 / 2, 15.0 / 16, 1}

// maxFailedProbes is the number of rounds in a row whose probes may go unreported before the pool is suspended. Each
// round after a suspension probes at the last position.
const maxFailedProbes = len(probePositions) - 1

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
	// disconnected holds the IDs of the servers whose silence missing files do not explain, until they report a
	// delete. Other servers repeat their deletes. It is empty unless the pool's servers are interchangeable.
	disconnected map[string]bool
	// unreported holds the keys whose deletes were not reported. The rounds of a limit overlap, so a round without
	// the key leaves its entry alone.
	unreported map[chunks.Name]attempts
}

// attempts counts the consecutive rounds that reported other deletes, but not that of one key.
type attempts struct {
	count  int
	latest time.Time
}

// needsProbes reports whether the next round adds a probe for each silent server.
func (h poolHistory) needsProbes() bool { return len(h.silent) > 0 && h.substitute == "" }

func (h poolHistory) isSilent(serverID string) bool { return slices.Contains(h.silent, serverID) }

func (h *poolHistory) markSilent(serverID string) {
	if !h.isSilent(serverID) {
		h.silent = append(h.silent, serverID)
	}
}

// review turns the history of one goal in one pool into the next one, from the requests of a complete round.
type review struct {
	*planner
	pool           goalPool
	previous, next poolHistory

	// reporters holds the servers that have reported a delete.
	reporters []string
	// silentRequest is the last request to an adapter that has reported nothing, or nil.
	silentRequest *request
	// probeFailed is true if a round with probes has not ended the silence. If the silent servers have all reported
	// their probes, another one that falls silent is no reason to pause.
	probeFailed bool
}

// updateHistories records which deletes of a complete round were not reported, and returns those whose keys are gone.
func (p *planner) updateHistories(r *round) (gone []victim) {
	var reviews []*review
	byPool := map[goalPool]*review{}
	reviewOf := func(v victim) *review {
		pool := v.goal.in(v.pool)
		if byPool[pool] == nil {
			next := poolHistory{
				since:        p.Now(),
				disconnected: map[string]bool{},
				unreported:   map[chunks.Name]attempts{},
			}
			byPool[pool] = &review{planner: p, pool: pool, previous: p.histories[pool], next: next}
			reviews = append(reviews, byPool[pool])
		}
		return byPool[pool]
	}
	for _, q := range r.allRequests() {
		if !q.succeeded {
			continue
		}
		for _, v := range q.unreported {
			if reviewOf(v).isGone(v, q, r.reports[q.Adapter]) {
				gone = append(gone, v)
			}
		}
		for _, v := range q.victims {
			review := reviewOf(v)
			delete(review.previous.unreported, v.Name()) // This round supersedes the earlier attempts.
			last := len(review.reporters) - 1            // The requests are grouped by server.
			if r.reports[q.Adapter].all > 0 && (last < 0 || review.reporters[last] != q.Server) {
				review.reporters = append(review.reporters, q.Server)
			}
		}
	}
	for _, review := range reviews {
		review.finish()
	}
	return gone
}

// isGone records that a delete was not reported, and returns whether its key can leave the index.
func (r *review) isGone(v victim, q *request, reported reportCount) bool {
	key := v.Name()
	count := r.previous.unreported[key].count
	wasSilent := r.previous.isSilent(q.Server)
	switch {
	case reported.all == 0: // The adapter may be unable to delete, so the attempt does not count.
		r.silentRequest = q
		r.next.markSilent(q.Server)
		r.recordFailure(&l2policy.Stall{Cause: l2policy.Unreported}, v)
		// A server that falls silent beside others has not had a probe of its own yet.
		wasProbed := slices.Contains(v.goal.probed, v.pool) && (wasSilent || len(r.previous.silent) == 0)
		r.probeFailed = r.probeFailed || wasProbed
		reportsAbsentKeys := l2type.Of(v.pool.Backend).Reports == l2type.ReportsAllKeys
		if (wasProbed || reportsAbsentKeys) && hasInterchangeableServers(v.pool) {
			r.next.disconnected[q.Server] = true
		}
	case wasSilent, count+1 >= maxUnreportedDeletes:
		// The adapter can delete, so the file is missing. That also explains any earlier silence.
		if reported.all == reported.probes { // Only probes existed, so the next round probably meets missing files too.
			r.next.markSilent(q.Server)
			r.next.failedProbes = r.previous.failedProbes
		}
		return true
	default:
		count++
	}
	r.next.unreported[key] = attempts{count: count, latest: r.Now()}
	return false
}

// finish replaces the history of the pool.
func (r *review) finish() {
	for key, earlier := range r.previous.unreported { // These keys were not in the round.
		if r.Since(earlier.latest) < attemptsTTL {
			r.next.unreported[key] = earlier
		}
	}
	maps.Copy(r.next.disconnected, r.previous.disconnected)
	for _, id := range r.reporters {
		delete(r.next.disconnected, id)
	}
	switch {
	case r.silentRequest == nil: // Every adapter has reported something.
	case len(r.reporters) > 0 && l2type.Of(r.pool.Backend).Reports == l2type.ReportsOwnKeys:
		r.next.substitute = r.reporters[0]
	default:
		r.continueProbing()
	}
	if len(r.next.silent) == 0 && len(r.next.unreported) == 0 {
		delete(r.histories, r.pool)
	} else {
		r.histories[r.pool] = r.next
	}
}

// continueProbing carries over the silent servers, and suspends the pool if too many probes have failed and no other
// server is left to try.
func (r *review) continueProbing() {
	r.next.failedProbes = r.previous.failedProbes
	if len(r.previous.silent) > 0 {
		r.next.suspension = r.previous.suspension
	}
	for _, id := range r.previous.silent {
		if !slices.Contains(r.reporters, id) { // It may have had no request in this round.
			r.next.markSilent(id)
		}
	}
	if !r.probeFailed {
		return
	}
	hasAlternative := len(r.next.disconnected) > 0 && len(r.alternativesIn(r.pool, r.next)) > 0
	r.next.failedProbes++
	if r.next.failedProbes >= maxFailedProbes && !hasAlternative {
		r.next.suspension = r.next.extended(r.Now())
		r.warnUnreported(r.silentRequest, r.next.delay/urgency[r.pool.goal.reason])
	}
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
