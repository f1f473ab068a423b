package registry

// An engine reports no requests, so its stores are the only sign that it is serving. Like the hints in hints.go, this
// record of them is not replicated.

const (
	// storePause is how long a worker must store nothing for its StoreStreak to end.
	storePause = 10 * second
	// replacementLag is how long after its eviction a chunk that a command has converted is admitted again.
	replacementLag = second
)

// StoreStreak is the latest period in which requests have made a worker store chunks, without a pause of 10 s. The
// zero value means that they have stored none.
type StoreStreak struct{ First, Last Micros }

// storeActivity tells the stores of requests from those of commands.
type storeActivity struct {
	streak StoreStreak
	// converted counts the chunks that a compression or a decompression has evicted, and will admit again.
	converted   int64
	convertedAt Micros
}

// observeStores updates a worker's streak for a run that has been applied.
func (r *Registry) observeStores(st *stream, o Ops, marked markedEvictions) {
	a := &st.worker.activity
	if o.At-a.convertedAt > replacementLag {
		a.converted = 0
	}
	if marked.compressed > 0 {
		a.converted += marked.compressed
		a.convertedAt = o.At
	}
	admissions := int64(len(o.Keys)) - o.Evict.count() - r.countMovedAdmissions(st, o)
	replacements := min(admissions, a.converted)
	a.converted -= replacements
	if admissions <= replacements {
		return
	}
	if a.streak.First == 0 || o.At-a.streak.Last > storePause {
		a.streak.First = o.At
	}
	a.streak.Last = max(a.streak.Last, o.At)
}

// countMovedAdmissions returns how many of the chunks that a run admits were marked by a move.
func (r *Registry) countMovedAdmissions(st *stream, o Ops) (n int64) {
	moved := r.marks.find(st.ref(), MarkMoved)
	if moved == nil {
		return 0
	}
	for i, key := range o.Keys {
		if !o.Evict.Has(i) && moved.byKey[key].Evictions > 0 {
			n++
		}
	}
	return n
}

// StoreStreak returns a worker's latest streak. It is a hint, which is kept only for unmodified workers.
func (r *Registry) StoreStreak(ref WorkerRef) StoreStreak {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if w := r.workers[ref]; w != nil {
		return w.activity.streak
	}
	return StoreStreak{}
}
