package registry

// LMCache does not report the size of a cache, so each replica estimates it from the cache events. Like the hints in
// hints.go, the estimate is not replicated, and a replica that starts from a snapshot has to learn it again.

// How long after the end of a command its evictions may still arrive.
const (
	evictionLag = 3 * second
	// A worker that has not responded may execute the command much later.
	unknownOutcomeLag = 600 * second
)

// sizeEstimate is what a stream's events have shown about the size of its cache.
type sizeEstimate struct {
	peak      int64 // the most keys that it has held without lost events
	evictedAt int64 // the peak when it last evicted a chunk without a command, or 0
	movedAway int64 // the chunks that moves have deleted from it
	// finalized is an upper bound on the memory pages that only Python's finalizer can free; see LostToMoves. It counts
	// the evicted chunks that had a mark of a move, and the chunks that a move has loaded a second time.
	finalized int64
}

// isKnown reports whether the cache has been full, so that peak is its capacity. An eviction normally shows that. But
// if the cache has doubled since, the eviction had another cause, such as a clear through the engine's own API.
func (s sizeEstimate) isKnown() bool { return s.peak < 2*s.evictedAt }

// observeSize updates the estimate for a run that has been applied. before is the stream's key count before the run.
func (st *stream) observeSize(o Ops, before int64, marked markedEvictions) {
	command := st.worker.evictingCommand(o.At)
	st.size.finalized += marked.moved
	if command == CommandMove {
		st.size.movedAway += marked.moved
	}
	if st.Lossy.Load() {
		return
	}
	st.size.peak = max(st.size.peak, before, st.Holder.Count())
	hasUnmarkedEvictions := o.Evict.count() > marked.moved+marked.compressed
	if command == "" && hasUnmarkedEvictions { // The cache has evicted a chunk to make room.
		st.size.evictedAt = st.size.peak
	}
}

// observeReloads updates the estimates for a change of marks that is about to be applied. A move from disk marks every
// chunk that it loads.
func (r *Registry) observeReloads(e *EventEntry, c MarkChange) {
	isMoveMark := c.Kind == MarkMoved && c.Evictions > 0
	isOtherLocationOfSource := c.Target.Instance == e.Source.Instance && c.Target != e.Source
	if !isMoveMark || !isOtherLocationOfSource {
		return
	}
	for _, rank := range c.Ranks {
		ref := StreamRef{WorkerRef{c.Target.Instance, rank}, c.Target.Location}
		size := r.sizeOf(ref)
		marked := r.marks.find(ref, MarkMoved)
		for _, key := range c.Keys {
			wasMoved := marked != nil && marked.byKey[key].Evictions > 0
			if wasMoved || r.Holds(ref, key) {
				size.finalized++
			}
		}
	}
}

// expectEvictions records on an operation's workers that it may evict their chunks.
func (r *Registry) expectEvictions(e *EventEntry) {
	switch e.Kind {
	case CommandClear, CommandMove, CommandCompress, CommandDecompress:
		for _, outcome := range e.Workers {
			if w := r.workers[outcome.WorkerRef]; w != nil {
				w.lastEvicting = e
			}
		}
	}
}

// evictingCommand returns the command that may have caused the evictions that arrived at the given time, or "".
func (w *worker) evictingCommand(at Micros) CommandKind {
	e := w.lastEvicting
	if e == nil {
		return ""
	}
	lag := unknownOutcomeLag
	if e.State == EventDone || e.State == EventFailed {
		lag = evictionLag
	}
	if e.State.Final() && at-e.Finished > lag {
		return ""
	}
	return e.Kind
}

// Capacity returns the estimated number of chunks that a location can hold. It is 0 until this replica has seen an
// eviction there that no command caused.
func (r *Registry) Capacity(ref StreamRef) int64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if size := r.sizeOf(ref); size.isKnown() {
		return size.peak
	}
	return 0
}

// LostToMoves returns a lower bound on the part of a location, in chunks, that moves have made unusable.
//
// Unmodified LMCache never evicts a chunk that it has sent or received. If a move deletes the chunk, only a finalizer
// frees its memory page, and Python runs that once for each page. So every deletion beyond the capacity loses a page.
func (r *Registry) LostToMoves(ref StreamRef) (chunks int64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if set := r.marks.find(ref, MarkMoved); set != nil {
		for key := range set.byKey {
			if r.Holds(ref, key) {
				chunks++
			}
		}
	}
	if size := r.sizeOf(ref); size.isKnown() {
		return min(chunks+max(size.movedAway-size.peak, 0), size.peak)
	}
	return chunks
}

// MayBeLostToMoves is like LostToMoves, but returns an upper bound. It includes the chunks that the index does not list
// yet, and assumes that every second page that was left to the finalizer is lost.
func (r *Registry) MayBeLostToMoves(ref StreamRef) (chunks int64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if set := r.marks.find(ref, MarkMoved); set != nil {
		chunks = int64(len(set.byKey))
	}
	return chunks + r.sizeOf(ref).finalized/2
}

// LostToPins returns the number of a location's chunks that are pinned on an engine that cannot release pins, without
// those that LostToMoves counts.
func (r *Registry) LostToPins(ref StreamRef) (chunks int64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	pinned := r.marks.find(ref, MarkPinned)
	moved := r.marks.find(ref, MarkMoved)
	if pinned == nil {
		return 0
	}
	for key := range pinned.byKey {
		wasMoved := moved != nil && moved.byKey[key].Evictions != 0
		if !wasMoved && r.Holds(ref, key) {
			chunks++
		}
	}
	return chunks
}

// sizeOf returns a stream's estimate, or an empty one if there is no such stream.
func (r *Registry) sizeOf(ref StreamRef) *sizeEstimate {
	if w := r.workers[ref.WorkerRef]; w != nil {
		if st := w.stream(ref.Location); st != nil {
			return &st.size
		}
	}
	return &sizeEstimate{}
}
