package registry

import "cmp"

// expiryGrace spares a worker that registered again after the leader had found it
// expired, but before the lease was applied. It is the shortest worker timeout there is,
// so it spares nobody else.
const expiryGrace = second

// Lease applies the leader's report on liveness, in this order: signs of life, which
// workers are suspect, full syncs that have taken too long, expired workers, and moves
// that wait to be confirmed. Then it drops finished events and sessions that are too old.
func (r *Registry) Lease(l Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.tick(l.At)

	for _, h := range l.Heard {
		if w := r.workers[h.WorkerRef]; w != nil {
			// Only a heartbeat confirms the address. A worker that sends none can offer no better proof
			// than any other message, because it registers only when its engine starts.
			if h.Heartbeat > 0 || !w.Beats {
				w.markVerified()
			}
			w.hear(h.Any, h.Heartbeat)
		}
	}
	r.markSuspects(l.At, cmp.Or(l.SuspectAfter, DefaultSuspectAfter))
	if timeout := cmp.Or(l.SyncTimeout, DefaultSyncTimeout); timeout > 0 {
		r.expireSyncs(l.At, timeout)
	}
	for _, ref := range l.Expired {
		if w := r.workers[ref]; w != nil && l.At-w.LastHeard.load() > expiryGrace {
			r.deregister(w, l.At, DepartedExpired)
		}
	}
	r.confirmMoves(l.At)
	r.events.expire(r.state.Time, r.opts)
	r.forgetSessions()
}

// markSuspects marks the workers that have been silent for too long. A worker that
// never sent a heartbeat may be silent for as long as it likes: LMCache's workers
// send none by default, and nothing else when there is nothing to say.
func (r *Registry) markSuspects(at, silence Micros) {
	for w := range r.fleet("") {
		w.LastHeard.store(notAhead(w.LastHeard.load(), at))
		w.LastHeartbeat = notAhead(w.LastHeartbeat, at)
		w.Registered, w.SyncFailed = notAhead(w.Registered, at), notAhead(w.SyncFailed, at)
		for _, st := range w.Streams {
			st.SyncedAt = notAhead(st.SyncedAt, at)
			st.Sequence.notAhead(at)
		}
		w.Suspect.Store(silence > 0 && w.Beats && at-w.LastHeard.load() > silence)
	}
}

// notAhead returns t, or the lease's time if t is ahead of it by more than expiryGrace.
// Such a time comes from a wrong clock, and would otherwise count until the right clocks
// reach it.
func notAhead(t, at Micros) Micros {
	if t-at > expiryGrace {
		return at
	}
	return t
}
