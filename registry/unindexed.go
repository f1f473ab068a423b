package registry

import "slices"

// A worker that is removed while its engine runs loses its keys in the index. When it returns, a full sync restores
// those of its CPU cache, but LMCache cannot list a disk. From Level10 on, the removal therefore leaves a mark for each
// other location. When the worker returns, these locations are reported as lossy at once, without waiting for their
// next event. A new process starts with an empty disk cache, so its registration drops these marks with all others.

// markUnindexed is the kind of a mark that stands for all chunks that a removed worker held in a location. Its key is
// always 0. Only the registry creates such marks, so the kind appears in snapshots but not in log entries.
const markUnindexed MarkKind = "unindexed"

// maxMarkedWorkers bounds the memory of these marks: once this many workers have marks, a removal adds none.
const maxMarkedWorkers = 1 << 16

// markUnindexedLocations marks the locations of a worker that is about to be removed. The caller holds mu.
func (r *Registry) markUnindexedLocations(w *worker) {
	if r.state.Level < Level10 || len(r.marks.byWorker) >= maxMarkedWorkers {
		return
	}
	for _, st := range w.Streams {
		mayHoldChunks := st.Holder.Count() > 0 || st.Lossy.Load()
		if st.Location != CPULocation && mayHoldChunks {
			r.marks.apply(MarkChange{
				Target:    Target{Instance: w.Instance, Location: st.Location},
				Ranks:     []int64{w.Worker},
				Kind:      markUnindexed,
				Keys:      []Key{0},
				Evictions: 1,
			}, r.state.Time)
		}
	}
}

// reopenUnindexedLocations gives a worker that has just been adopted a lossy stream for each marked location. The
// caller holds mu.
func (r *Registry) reopenUnindexedLocations(w *worker) {
	var locations []string
	r.marks.update(w.WorkerRef, func(set *markSet) {
		if set.Kind == markUnindexed {
			locations = append(locations, set.Stream.Location)
			set.remove(0)
		}
	})
	slices.Sort(locations) // A snapshot does not preserve the order of the sets.
	for _, location := range locations {
		r.openStream(w, location) // The worker had all of them before, so they are within the limit.
	}
}
