package registry

import (
	"fmt"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/registry/index"
)

// fullSync is a running full sync, in which a worker resends all keys of one location. The keys received so far are
// collected in Shadow, a hidden holder that replaces the stream's holder when the sync completes.
type fullSync struct {
	Received batchSet
	Shadow   *index.Holder[*stream]

	// Evicted holds the keys whose last operation since the start was an evict. The worker listed its keys before
	// that evict, so batches must not add these keys again. Options.MaxSyncEvicts limits the size.
	Evicted map[Key]struct{}
	SyncState
}

// SyncStart starts a full sync of one stream. A running sync with another ID was abandoned by its worker, and ends
// without effect.
//
// SyncStart is idempotent: the worker lists its keys only once, so the events since the first start must still count. A
// late start of an abandoned sync is rejected.
func (r *Registry) SyncStart(s SyncStart) SyncStartResult {
	r.mu.Lock()
	defer r.mu.Unlock()

	ref := s.Stream.WorkerRef
	w := r.workers[ref]
	if w == nil {
		return SyncStartResult{Reason: fmt.Sprintf("worker %q/%d is not registered", ref.Instance, ref.Worker)}
	}
	if s.BatchCount < 0 || s.BatchCount > MaxSyncBatches {
		return SyncStartResult{Reason: fmt.Sprintf("batch count is %d: it must be from 0 to %d",
			s.BatchCount, MaxSyncBatches)}
	}
	if w.registeredAfter(s.At) {
		return SyncStartResult{Reason: fmt.Sprintf("worker %q/%d has registered since", ref.Instance, ref.Worker)}
	}
	if st := w.stream(s.Stream.Location); st != nil {
		if res, handled := st.handleRepeatedStart(s); handled {
			return res
		}
	}
	st, refused := r.openStream(w, s.Stream.Location)
	if st == nil {
		return SyncStartResult{Reason: refused}
	}
	if r.discardSync(st) {
		r.syncs.Replaced++
	}
	r.syncs.Started++
	w.syncsStarted++
	st.Sync = &fullSync{
		Shadow: r.idx.NewHolder(st),
		ID:     s.SyncID, Started: s.At, TotalKeys: s.TotalKeys, BatchCount: s.BatchCount,
	}
	r.idx.Hide(st.Sync.Shadow)
	r.markStoring(st, s.TotalKeys > 0)
	w.Wanted = ""
	return SyncStartResult{Accepted: true}
}

// handleRepeatedStart returns the result for a repeated or late start. handled is false for a new sync.
func (st *stream) handleRepeatedStart(s SyncStart) (res SyncStartResult, handled bool) {
	switch y := st.Sync; {
	case st.isSyncing(s.SyncID):
		if y.BatchCount != s.BatchCount { // a correct worker never changes the count
			y.BatchCount = s.BatchCount
			y.Received = batchSet{}
			y.Ended = false
			y.Tainted = true
		}
		return SyncStartResult{Accepted: true}, true
	case y != nil && s.At+lateGrace < y.Started:
		return SyncStartResult{Reason: fmt.Sprintf("sync %q has begun since", y.ID)}, true
	case y != nil || st.SyncedAt == 0: // a new sync, or the stream's first
		return SyncStartResult{}, false
	case st.completed(s.SyncID):
		return SyncStartResult{Accepted: true}, true // SyncStatus reports the sync as complete
	case st.LastSync == s.SyncID:
		return SyncStartResult{Reason: fmt.Sprintf("sync %q was given up: begin another one", s.SyncID)}, true
	case s.At+lateGrace < st.SyncedAt:
		return SyncStartResult{Reason: fmt.Sprintf("sync %q has ended since", st.LastSync)}, true
	}
	return SyncStartResult{}, false
}

// SyncBatch adds a batch of keys to a running full sync. It skips keys that were evicted since the sync began. As
// in LMCache, a batch with an ID beyond the announced count adds its keys but does not count toward completion.
func (r *Registry) SyncBatch(b SyncBatch) SyncResult {
	r.mu.Lock()
	defer r.mu.Unlock()

	st := r.streamOf(b.Stream)
	if !st.isSyncing(b.SyncID) {
		return SyncResult{Ignored: true}
	}
	s := st.Sync
	keys := b.Keys
	if len(s.Evicted) > 0 {
		keys = slices.DeleteFunc(slices.Clone(keys), func(k Key) bool { _, gone := s.Evicted[k]; return gone })
	}
	index.Apply(r.idx, s.Shadow, keys, nil)
	r.markStoring(st, len(b.Keys) > 0)
	s.markReceived(b.BatchID)
	return SyncResult{Complete: r.completeSync(st, b.At)}
}

// SyncEnd records that the worker has sent all batches. The sync completes now if all batches have arrived, and
// otherwise when the last one arrives.
func (r *Registry) SyncEnd(e SyncEnd) SyncResult {
	r.mu.Lock()
	defer r.mu.Unlock()

	st := r.streamOf(e.Stream)
	if !st.isSyncing(e.SyncID) {
		repeated := st.completed(e.SyncID)
		return SyncResult{Complete: repeated, Ignored: !repeated}
	}
	st.Sync.Ended = true
	return SyncResult{Complete: r.completeSync(st, e.At)}
}

// SyncAwaitsEnd reports whether a running sync lacks only its end message, and returns that message. It is false
// for a sync that announced no batches.
func (r *Registry) SyncAwaitsEnd(ref WorkerRef, syncID string) (end SyncEnd, awaited bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	w := r.workers[ref]
	if w == nil {
		return SyncEnd{}, false
	}
	for _, st := range w.Streams {
		if s := st.Sync; st.isSyncing(syncID) && !s.Ended && s.BatchCount > 0 && s.missing() == 0 {
			return SyncEnd{Stream: st.ref(), SyncID: s.ID, TotalKeys: s.TotalKeys}, true
		}
	}
	return SyncEnd{}, false
}

// completeSync replaces the known keys with the announced ones, if everything has
// arrived. Readers see the new holder before the old one is dropped: for a moment they
// see both, which count as one stream, but never neither.
func (r *Registry) completeSync(st *stream, at Micros) bool {
	s := st.Sync
	if !s.Ended || s.missing() > 0 {
		return false
	}
	old := st.Holder
	r.idx.Show(s.Shadow)
	r.idx.Drop(old)
	st.Holder = s.Shadow
	st.Sync = nil
	st.LastSync = s.ID
	st.Synced = true
	st.SyncedAt = at
	st.worker.SyncFailures = 0
	st.worker.SyncFailed = 0
	r.syncs.Completed++
	switch {
	case !s.Tainted:
		st.Lossy.Store(false)
		r.dropMarksMissingFromSync(st, s)
	case st.Location == CPULocation:
		st.worker.requireSync(ReasonEventsLost)
	}
	return true
}

// discardSync discards a running sync and reports whether there was one. The stream keeps its current keys,
// including the effects of operations during the sync.
func (r *Registry) discardSync(st *stream) bool {
	if st.Sync == nil {
		return false
	}
	r.idx.Drop(st.Sync.Shadow)
	st.Sync = nil
	return true
}

// failSync aborts a running sync. The worker then needs another sync, which the leader requests with backoff.
func (r *Registry) failSync(st *stream, at Micros) {
	st.LastSync = st.Sync.ID
	st.Synced = false
	st.SyncedAt = at
	r.discardSync(st)
	r.syncs.Failed++
	st.worker.SyncFailures++
	st.worker.SyncFailed = at
	st.worker.requireSync(ReasonSyncFailed)
}

// applyToShadow applies a run to the hidden holder of a running sync as well.
func (r *Registry) applyToShadow(st *stream, o Ops) {
	s := st.Sync
	index.Apply(r.idx, s.Shadow, o.Keys, o.Evict)
	for i, k := range o.Keys {
		if !o.Evict.Has(i) {
			delete(s.Evicted, k)
			continue
		}
		if s.Evicted == nil {
			s.Evicted = make(map[Key]struct{})
		}
		s.Evicted[k] = struct{}{}
	}
	if len(s.Evicted) > r.opts.MaxSyncEvicts {
		r.failSync(st, o.At)
	}
}

// expireSyncs aborts the syncs that began more than timeout before at.
func (r *Registry) expireSyncs(at, timeout Micros) {
	for w := range r.workersOf("") {
		for _, st := range w.Streams {
			if st.Sync == nil {
				continue
			}
			st.Sync.Started = clampFutureTime(st.Sync.Started, at)
			if at-st.Sync.Started > timeout {
				r.failSync(st, at)
			}
		}
	}
}

// streamOf returns a stream, or nil if the worker or the location is unknown.
func (r *Registry) streamOf(ref StreamRef) *stream {
	if w := r.workers[ref.WorkerRef]; w != nil {
		return w.stream(ref.Location)
	}
	return nil
}

// isSyncing reports whether a stream, which may be nil, is running the sync with this ID.
func (st *stream) isSyncing(id string) bool { return st != nil && st.Sync != nil && st.Sync.ID == id }

// completed reports whether the most recently ended sync of a stream, which may be nil, has this ID and succeeded.
func (st *stream) completed(id string) bool { return st != nil && st.Synced && st.LastSync == id }

// batchSet is a sparse bitmap of received batch IDs. A bitmap keeps the search for missing batches fast, which runs
// under the lock for up to a million IDs. Memory use depends on the batches received, not on the announced count.
type batchSet struct {
	count int64
	words map[int64]uint64 // id/64 -> bits
}

// markReceived records a batch. It ignores an ID beyond the announced count.
func (y *fullSync) markReceived(id int64) {
	b := &y.Received
	word := id / 64
	bit := uint64(1) << (id & 63)
	if id < 0 || id >= y.BatchCount || b.words[word]&bit != 0 {
		return
	}
	if b.words == nil {
		b.words = make(map[int64]uint64)
	}
	b.words[word] |= bit
	b.count++
}

// missing returns how many batches have not been received.
func (y *fullSync) missing() int64 { return y.BatchCount - y.Received.count }

// firstMissing returns the lowest IDs of the missing batches, up to limit.
func (y *fullSync) firstMissing(limit int) []int64 {
	limit = min(limit, int(max(0, y.missing())))
	out := make([]int64, 0, limit+63)
	for word := int64(0); len(out) < limit; word++ {
		out = appendIDs(out, word, ^y.Received.words[word])
	}
	return out[:limit]
}

// ids returns the received ids, in no order.
func (b *batchSet) ids() []int64 {
	out := make([]int64, 0, b.count)
	for word, set := range b.words {
		out = appendIDs(out, word, set)
	}
	return out
}

// appendIDs appends the batch ID of each bit in set, which is the bitmap word with the index word.
func appendIDs(ids []int64, word int64, set uint64) []int64 {
	for ; set != 0; set &= set - 1 {
		ids = append(ids, word*64+int64(bits.TrailingZeros64(set)))
	}
	return ids
}
