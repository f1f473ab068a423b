package evict

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/l2adapter"
	"github.com/kvctrl/kvctrl/internal/l2policy"
	"github.com/kvctrl/kvctrl/internal/l2type"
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

// historyState says how the next round of a goal treats a pool.
type historyState uint8

const (
	// reporting means that no server is silent, so rounds are ordinary.
	reporting historyState = iota
	// probing means that each silent server gets a probe. Failed probes suspend the pool between these rounds.
	probing
	// substituting means that another server of a shared pool deletes in place of the silent ones.
	substituting
)

// poolHistory tracks the deletes of one goal in one pool that were confirmed but not reported. The zero value is in
// state reporting.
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

func (h *poolHistory) state() historyState {
	switch {
	case len(h.silent) == 0:
		return reporting
	case h.substitute == "":
		return probing
	}
	return substituting
}

func (h *poolHistory) isSilent(serverID string) bool { return slices.Contains(h.silent, serverID) }

func (h *poolHistory) markSilent(serverID string) {
	if !h.isSilent(serverID) {
		h.silent = append(h.silent, serverID)
	}
}

func (h *poolHistory) probePosition() float64 {
	return probePositions[min(h.failedProbes, len(probePositions)-1)]
}

// verdict is what one unreported delete says about its key.
type verdict uint8

const (
	// undecided means that the adapter has reported nothing in this round, so it may be unable to delete.
	undecided verdict = iota
	// probablyGone means that the adapter has reported other deletes. The key stays in the index for another attempt.
	probablyGone
	// gone means that the key leaves the index.
	gone
)

// judge returns the verdict on a key whose delete a server has not reported. h is the history before the round.
func (h *poolHistory) judge(key chunks.Name, serverID string, reported adapterReports) verdict {
	switch {
	case reported.all == 0:
		return undecided
	case h.isSilent(serverID): // It can delete after all, which also explains its earlier silence.
		return gone
	case h.unreported[key].count+1 >= maxUnreportedDeletes:
		return gone
	}
	return probablyGone
}

// review turns the history of one goal in one pool into the next one, from the requests of a complete round.
type review struct {
	pool           goalPool
	now            time.Time
	previous, next *poolHistory

	// reporters holds the servers that have reported a delete.
	reporters []string
	// silentRequest is the last request with an undecided victim, or nil.
	silentRequest *request
	// undecided and gone hold the victims with these verdicts.
	undecided, gone []victim
	// stayedSilent is true if a server that was already silent has undecided victims, or if no server was silent
	// before. If the silent servers have all reported their probes, another one that falls silent is no reason to
	// pause.
	stayedSilent bool
}

// updateHistory records which of a pool's deletes were not reported, and returns those whose keys are gone. probed is
// true if the round has added probes for the pool.
func (p *planner) updateHistory(pool goalPool, requests []*request,
	reports map[l2adapter.Adapter]adapterReports, probed bool) (missing []victim) {
	r := newReview(pool, p.histories[pool], p.Now())
	for _, q := range requests {
		r.judgeRequest(q, reports[q.Adapter])
		r.dropEarlierAttempts(q)
	}
	r.keepOtherAttempts()

	switch {
	case r.silentRequest == nil:
	case r.hasSubstitute():
		r.next.substitute = r.reporters[0]
	default:
		r.continueProbing()
		if probed && r.stayedSilent {
			p.recordFailedProbe(r)
		}
	}

	stall := &l2policy.Stall{Cause: l2policy.Unreported}
	for i := range r.undecided {
		p.recordFailure(&r.undecided[i], stall)
	}
	if r.next.state() == reporting && len(r.next.unreported) == 0 {
		delete(p.histories, pool)
	} else {
		p.histories[pool] = r.next
	}
	return r.gone
}

// newReview begins a review. previous may be nil.
func newReview(pool goalPool, previous *poolHistory, now time.Time) *review {
	if previous == nil {
		previous = &poolHistory{}
	}
	next := &poolHistory{suspension: suspension{since: now}, unreported: map[chunks.Name]attempts{}}
	return &review{pool: pool, now: now, previous: previous, next: next}
}

// covers reports whether a victim belongs to the review. A request can serve several goals.
func (r *review) covers(v *victim) bool {
	return v.goal.goalID == r.pool.goal && v.pool == r.pool.Pool
}

// judgeRequest records the verdicts on the unreported victims of a request.
func (r *review) judgeRequest(q *request, reported adapterReports) {
	if reported.all > 0 {
		r.reporters = append(r.reporters, q.Server)
	}
	for _, v := range q.unreported {
		if !r.covers(&v) {
			continue
		}
		key := v.Name()
		earlier := r.previous.unreported[key].count
		switch r.previous.judge(key, q.Server, reported) {
		case undecided:
			r.undecided = append(r.undecided, v)
			r.next.unreported[key] = attempts{count: earlier, latest: r.now}
			r.recordSilence(q)
		case probablyGone:
			r.next.unreported[key] = attempts{count: earlier + 1, latest: r.now}
		case gone:
			r.gone = append(r.gone, v)
			if reported.all == reported.probes { // The next round probably meets missing files too.
				r.next.markSilent(q.Server)
				r.next.failedProbes = r.previous.failedProbes
			}
		}
	}
}

// recordSilence notes that the adapter of a request has reported nothing.
func (r *review) recordSilence(q *request) {
	r.silentRequest = q
	r.next.markSilent(q.Server)
	if r.previous.isSilent(q.Server) || r.previous.state() == reporting {
		r.stayedSilent = true
	}
}

// dropEarlierAttempts removes a request's victims from the previous history, because this round has superseded it.
func (r *review) dropEarlierAttempts(q *request) {
	if len(r.previous.unreported) == 0 {
		return
	}
	for i := range q.victims {
		if v := &q.victims[i]; r.covers(v) {
			delete(r.previous.unreported, v.Name())
		}
	}
}

// keepOtherAttempts carries over the recent attempts on keys that were not in this round.
func (r *review) keepOtherAttempts() {
	for key, earlier := range r.previous.unreported {
		if r.now.Sub(earlier.latest) < attemptsTTL {
			r.next.unreported[key] = earlier
		}
	}
}

// hasSubstitute reports whether another server can take over the deletes of the silent ones.
func (r *review) hasSubstitute() bool {
	return len(r.reporters) > 0 && l2type.Of(r.pool.Backend).Reports == l2type.ReportsOwnKeys
}

// continueProbing carries over the silent servers, the failed probes and the suspension of the previous history.
func (r *review) continueProbing() {
	r.next.failedProbes = 0
	if r.previous.state() == reporting {
		return
	}
	r.next.failedProbes, r.next.suspension = r.previous.failedProbes, r.previous.suspension
	for _, id := range r.previous.silent {
		if !slices.Contains(r.reporters, id) { // It may have had no request in this round.
			r.next.markSilent(id)
		}
	}
}

// recordFailedProbe counts a round whose probes went unreported, and suspends the pool if there have been too many.
func (p *planner) recordFailedProbe(r *review) {
	r.next.failedProbes++
	if r.next.failedProbes >= maxFailedProbes {
		r.next.extend(r.now)
		p.warnUnreported(r.silentRequest, r.next.delay/urgency[r.pool.goal.reason])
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
