package registry

import (
	"math"
	"slices"
)

// stragglerWait is how long a worker waits for its own data before the threshold
// may let it out of its freeze: LMCache's worker sends missing batches again at its
// first three polls, 5 s apart, and stops repairing when it is let out.
const stragglerWait = 30 * second

// repairWait is how long it waits regardless of the other workers. By then the three
// polls are over, even if one of them got no answer for 30 s. What is still missing will
// not come, and the worker would stay frozen until it gives up after five minutes.
const repairWait = 60 * second

// SyncWanted reports whether a worker owes a full sync, and why. A worker that is in
// one owes none, and neither does one with a rival: a sync would not help.
func (r *Registry) SyncWanted(ref WorkerRef) (owed Owed, wanted bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	w := r.workers[ref]
	if w == nil || w.Wanted == "" || w.syncing() || w.rivals.active(r.state.Time) {
		return Owed{}, false
	}
	return Owed{Reason: w.Wanted, Failures: w.SyncFailures, FailedAt: w.SyncFailed, Started: w.syncsStarted}, true
}

// SyncAccepted reports whether a full sync is running or complete. If it was started and is
// neither, it was refused or has been given up.
func (r *Registry) SyncAccepted(ref StreamRef, syncID string) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	st := r.streamOf(ref)
	return st.runs(syncID) || st.completed(syncID) && st.Sync == nil
}

// SyncStatus returns the state of a worker's full sync at the given time. The worker may
// exit its freeze when its own data is complete. Failing that, it may exit after
// stragglerWait if enough of the workers that sync with it are done
// (Options.SyncThreshold), and after repairWait regardless. A worker that owes a full
// sync and is in none may exit too: the one it asks about was given up. An unknown worker
// or sync is not complete.
func (r *Registry) SyncStatus(ref WorkerRef, syncID string, now Micros) SyncStatus {
	r.mu.RLock()
	defer r.mu.RUnlock()
	s := SyncStatus{Progress: r.syncProgress()}
	w := r.workers[ref]
	if w == nil {
		return s
	}
	for _, st := range w.Streams {
		switch {
		case st.runs(syncID):
			s.MissingBatches = st.Sync.firstMissing(MaxMissingListed)
			s.Complete = false
			age := now - st.Sync.Started
			s.CanExitFreeze = age > repairWait || age > stragglerWait && s.Progress >= r.opts.SyncThreshold
			return s
		case st.completed(syncID):
			s.Complete, s.CanExitFreeze = true, true
		}
	}
	if w.Wanted != "" && !w.syncing() {
		s.CanExitFreeze = true
	}
	return s
}

// syncProgress returns how much of the current wave of full syncs is done. The wave is
// the workers in a sync, and those that have completed one since the oldest of these
// began; the result is the share of the latter. It is 1 when nobody syncs, and 0 without
// workers.
func (r *Registry) syncProgress() float64 {
	if len(r.workers) == 0 {
		return 0
	}
	syncing, completed, oldest := 0, 0, Micros(math.MaxInt64)
	for _, w := range r.workers {
		if w.syncing() {
			syncing++
		}
		for _, st := range w.Streams {
			if st.Sync != nil {
				oldest = min(oldest, st.Sync.Started)
			}
		}
	}
	if syncing == 0 {
		return 1
	}
	ofWave := func(st *stream) bool { return st.Synced && st.SyncedAt >= oldest }
	for _, w := range r.workers {
		if !w.syncing() && slices.ContainsFunc(w.Streams, ofWave) {
			completed++
		}
	}
	return float64(completed) / float64(completed+syncing)
}

// Owed says why a worker owes a full sync, and how its last ones went.
type Owed struct {
	Reason   string
	Failures int    // full syncs given up since the last that completed
	FailedAt Micros // when the last of them was; 0 for never
	// Started counts the full syncs that this replica has seen it start. It is no state:
	// only a change of it means something.
	Started uint64
}

// SyncStatus answers a worker's FullSyncStatusMsg.
type SyncStatus struct {
	Complete       bool
	Progress       float64 // see Totals.SyncProgress
	CanExitFreeze  bool
	MissingBatches []int64 // the first MaxMissingListed of them, ascending
}

// SyncCounts count full syncs since this registry was made or loaded. They are
// informational: they are in no snapshot or digest, and a restore resets them.
type SyncCounts struct {
	Started   uint64
	Completed uint64
	Failed    uint64 // given up by timeout, or for too many evicts meanwhile
	Replaced  uint64 // by a new start of the same worker, which had given up
	Dropped   uint64 // with their worker, which left or restarted
}

// SyncCounts returns the counts. Started minus the others is the number of syncs running
// now, except for those that were already running when this registry was loaded.
func (r *Registry) SyncCounts() SyncCounts {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.syncs
}
