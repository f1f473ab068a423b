package registry

// vLLM's workers do not deregister. When an engine restarts under the same ID with fewer ranks, its old higher ranks
// therefore stay registered. They hide the engine from lookups, which need a chunk on every rank, and make its
// commands fail.

// rankStartWindow is the longest time that the ranks of a starting engine take to register.
const rankStartWindow = 60 * second

// LeftoverRanks returns the workers whose engines restarted without them before the given time.
func (r *Registry) LeftoverRanks(restartedBefore Micros) (leftovers []WorkerRef) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for w := range r.workersOf("") {
		if restart, ok := r.restartWithout(w); ok && restart < restartedBefore {
			leftovers = append(leftovers, w.WorkerRef)
		}
	}
	return leftovers
}

// restartWithout reports whether a worker's engine has restarted without it, and when. The result depends on local
// hints, so it must not affect the replicated state. The caller holds mu.
func (r *Registry) restartWithout(w *worker) (at Micros, ok bool) {
	rank0 := r.workers[WorkerRef{Instance: w.Instance, Worker: 0}]
	if rank0 == nil || rank0 == w {
		return 0, false
	}
	// Rank 0's registration time is the engine's start only if it has registered itself, and it must still be running.
	if rank0.Adopted || rank0.isSuspect() {
		return 0, false
	}
	lastSeen := max(w.LastSeen.load(), w.lastEvent)
	if rank0.Registered-lastSeen <= expiryGrace {
		return 0, false
	}

	// The worker has been silent since rank 0 started. That is also true of an idle worker that merely registered
	// first, so more evidence is needed.
	registeredLongBefore := rank0.Registered-w.Registered > rankStartWindow
	switch {
	case w.stores() && rank0.stores(): // The ranks of an engine store together, so w would not have been silent.
		return rank0.Registered, true
	case w.Beats || registeredLongBefore: // w is left over if it also appears to have exited.
		return rank0.Registered, w.isSuspect()
	}
	return 0, false
}
