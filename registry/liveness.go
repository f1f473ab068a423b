package registry

import "cmp"

// expiryGrace protects a worker that registered again after the leader decided to expire it, but before that report was
// applied. It equals the shortest possible worker timeout, so it protects no other worker.
const expiryGrace = second

// ApplyLivenessReport applies a liveness report. In this order, it updates the workers' last-seen times, marks suspect
// workers, aborts full syncs that have timed out, removes expired workers, and settles moves that await confirmation.
// It then deletes finished operations and sessions that are past their retention.
func (r *Registry) ApplyLivenessReport(l LivenessReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.advanceTime(l.At)
	if r.state.Level >= Level11 {
		r.rewindWorkers(l.At)
	}

	for _, h := range l.LastSeen {
		if w := r.workers[h.WorkerRef]; w != nil {
			// Only a heartbeat confirms the address. A worker that sends none can offer no better proof
			// than any other message, because it registers only when its engine starts.
			if h.Heartbeat > 0 || !w.Beats {
				w.markVerified()
			}
			w.recordContact(h.Any, h.Heartbeat)
			w.Suspect.Store(false) // markSuspects decides again.
		}
	}
	r.markSuspects(l.At, cmp.Or(l.SuspectAfter, DefaultSuspectAfter))
	if timeout := cmp.Or(l.SyncTimeout, DefaultSyncTimeout); timeout > 0 {
		r.expireSyncs(l.At, timeout)
	}
	for _, ref := range l.Expired {
		if w := r.workers[ref]; w != nil && l.At-w.LastSeen.load() > expiryGrace {
			why := DepartedExpired
			if _, isLeftover := r.restartWithout(w); isLeftover {
				why = DepartedDeregistered // The engine is running, so there is no failure to report.
			}
			r.deregister(w, l.At, why)
		}
	}
	r.confirmMoves(l.At)
	r.events.expire(r.state.Time)
	r.expireSessions()
	r.expireMarks()
}

// markSuspects marks the workers that have sent no message for longer than silence. A worker that has never sent a
// heartbeat is exempt: by default, LMCache's workers send no heartbeats, so an idle worker sends nothing.
//
// From Level11 on, a worker stays suspect until it is heard from. An election, a restore and a clock that is set back
// all restart the timeouts, but none of them is a sign of life.
func (r *Registry) markSuspects(at, silence Micros) {
	for w := range r.workersOf("") {
		w.LastSeen.store(clampFutureTime(w.LastSeen.load(), at))
		w.LastHeartbeat = clampFutureTime(w.LastHeartbeat, at)
		w.Registered = clampFutureTime(w.Registered, at)
		w.SyncFailed = clampFutureTime(w.SyncFailed, at)
		for _, st := range w.Streams {
			st.SyncedAt = clampFutureTime(st.SyncedAt, at)
			st.Sequence.clampDeadlines(at)
		}
		if w.lastEvent-at > expiryGrace {
			w.lastEvent = 0
		}
		staysSuspect := r.state.Level >= Level11 && w.Suspect.Load()
		hasFallenSilent := silence > 0 && w.Beats && at-w.LastSeen.load() > silence
		w.Suspect.Store(staysSuspect || hasFallenSilent)
	}
}

// clampFutureTime returns t, or the report time at if t is more than expiryGrace ahead of at. Such a t comes from a
// wrong clock, and would otherwise stay in effect until the correct clocks reach it.
func clampFutureTime(t, at Micros) Micros {
	if t-at > expiryGrace {
		return at
	}
	return t
}
