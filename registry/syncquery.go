package registry

import (
	"math"
	"slices"
)

// stragglerWait is the minimum time that a worker with missing batches stays in freeze mode. LMCache's worker
// resends missing batches at its first three status polls, 5 s apart, and stops resending once it leaves freeze
// mode.
const stragglerWait = 30 * second

// repairWait is how long a worker stays frozen at most, regardless of other workers. By then its three resend polls are
// over, even if one poll timed out after 30 s. Missing batches will no longer arrive, and the worker would otherwise
// stay frozen until its own timeout of five minutes.
const repairWait = 60 * second

// SyncWanted reports whether a worker needs a full sync, and why. It returns false during a sync, and for a worker with
// a duplicate instance ID, which a sync would not help.
func (r *Registry) SyncWanted(ref WorkerRef) (owed Owed, wanted bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	w := r.workers[ref]
	if w == nil || w.Wanted == "" || w.syncing() || w.duplicates.active(r.state.Time) {
		return Owed{}, false
	}
	return Owed{Reason: w.Wanted, Failures: w.SyncFailures, FailedAt: w.SyncFailed, Started: w.syncsStarted}, true
}

// SyncAccepted reports whether a full sync is running or complete. It returns false for a sync that was rejected or
// aborted.
func (r *Registry) SyncAccepted(ref StreamRef, syncID string) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	st := r.streamOf(ref)
	isLatestCompleted := st.completed(syncID) && st.Sync == nil
	return st.isSyncing(syncID) || isLatestCompleted
}

// SyncStatus returns the state of a worker's full sync at the given time. The worker may unfreeze when its own data is
// complete. Otherwise it may unfreeze after stragglerWait if enough of the concurrently syncing workers are done
// (Options.SyncThreshold), and after repairWait in any case. A worker that needs a full sync but has none running may
// also unfreeze, because the requested sync was aborted. An unknown worker or sync is not complete.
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
		case st.isSyncing(syncID):
			s.MissingBatches = st.Sync.firstMissing(MaxMissingListed)
			s.Complete = false
			age := now - st.Sync.Started
			lacksOnlyStragglers := age > stragglerWait && s.Progress >= r.opts.SyncThreshold
			s.CanExitFreeze = age > repairWait || lacksOnlyStragglers
			return s
		case st.completed(syncID):
			s.Complete = true
			s.CanExitFreeze = true
		}
	}
	if w.Wanted != "" && !w.syncing() {
		s.CanExitFreeze = true
	}
	return s
}

// syncProgress returns the completed fraction of the current wave of full syncs. The wave consists of the workers
// that are syncing, and the workers that have completed a sync since the oldest running sync began. The result is 1
// if no worker is syncing, and 0 if there are no workers.
func (r *Registry) syncProgress() float64 {
	if len(r.workers) == 0 {
		return 0
	}
	syncing := 0
	completed := 0
	oldest := Micros(math.MaxInt64)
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

// Owed describes a worker's pending full sync: the reason, and the outcome of its previous syncs.
type Owed struct {
	Reason   string
	Failures int    // full syncs aborted since the last completed sync
	FailedAt Micros // time of the last aborted sync; 0 for never
	// Started counts the worker's sync starts that this replica has applied. The count is not replicated, so only a
	// change in it is meaningful.
	Started uint64
}

// SyncStatus is the response to a worker's FullSyncStatusMsg.
type SyncStatus struct {
	Complete       bool
	Progress       float64 // see Totals.SyncProgress
	CanExitFreeze  bool
	MissingBatches []int64 // the first MaxMissingListed of them, ascending
}

// SyncStats count full syncs since this registry was made or loaded. They are
// informational: they are in no snapshot or digest, and a restore resets them.
type SyncStats struct {
	Started   uint64
	Completed uint64
	Failed    uint64 // aborted after a timeout or too many concurrent evicts
	Replaced  uint64 // superseded by a new sync of the same stream
	Dropped   uint64 // discarded because the worker left or restarted
}

// SyncStats returns the counts. Started minus the others is the number of syncs running
// now, except for those that were already running when this registry was loaded.
func (r *Registry) SyncStats() SyncStats {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.syncs
}
