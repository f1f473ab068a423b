package registry

import "slices"

// A worker that is removed while its engine runs loses its keys. When it returns, a full sync restores those of its CPU
// cache, but LMCache cannot list a disk. From Level10 on, a mark therefore remembers each such location, so that it is
// lossy as soon as the worker returns, and not only from its next event on. A new process drops the mark, like all
// others, because it starts with an empty disk cache.

// markUnindexed stands for all chunks that a removed worker held in a location. Its key is 0. No entry contains it.
const markUnindexed MarkKind = "unindexed"

// maxMarkedWorkers is the number of workers with marks from which a removal adds no more.
const maxMarkedWorkers = 1 << 16

// markUnindexedLocations marks the locations of a worker that is about to be removed. The caller holds mu.
func (r *Registry) markUnindexedLocations(w *worker) {
	if r.state.Level < Level10 || len(r.marks.byWorker) >= maxMarkedWorkers {
		return
	}
	for _, st := range w.Streams {
		mayHoldChunks := st.Holder.Count() > 0 || st.Lossy.Load()
		if st.Location != CPULocation && mayHoldChunks {
			r.marks.apply(MarkChange{Target: Target{Instance: w.Instance, Location: st.Location},
				Ranks: []int64{w.Worker}, Kind: markUnindexed, Keys: []Key{0}, Evictions: 1}, r.state.Time)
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
