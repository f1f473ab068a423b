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
	first := r.workers[WorkerRef{Instance: w.Instance}]
	if first == nil || first == w || first.Adopted || first.isSuspect() {
		return 0, false
	}
	if first.Registered-max(w.LastHeard.load(), w.lastEvent) <= expiryGrace {
		return 0, false
	}
	// The worker has been silent since rank 0 started, but so is an idle worker that merely registered first.
	switch {
	case w.stores() && first.stores(): // The ranks of an engine store together.
		return first.Registered, true
	case w.Beats || first.Registered-w.Registered > rankStartWindow:
		return first.Registered, w.isSuspect()
	}
	return 0, false
}
