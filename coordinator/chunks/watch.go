package chunks

import (
	"iter"
	"sync"
)

// Watch collects the hashes of the chunks that a table stores or deletes, so that a subscriber can look them up again.
// It is a dirty set, not an event log: it records neither the kind of a change nor the holder. Create a Watch with
// NewWatch, and attach it through Options.Watch.
//
// Concurrency: the table's writer adds to the Watch, and one goroutine calls Take. Neither blocks the other for long.
type Watch struct {
	changed chan struct{} // holds at most one pending signal from Wake

	mu      sync.Mutex
	touched Touched // changes since the last Take; guarded by mu
}

// NewWatch returns a Watch without any recorded changes.
func NewWatch() *Watch { return &Watch{changed: make(chan struct{}, 1)} }

// Touched lists the chunks that were stored or deleted between two calls of Watch.Take. It may contain duplicates.
type Touched struct {
	All    bool         // true if the list overflowed, so that the subscriber must assume that every chunk changed
	runs   []touchedRun // divides hashes by key family
	hashes []byte       // concatenated chunk hashes
}

// touchedRun assigns a range of Touched.hashes to a key family. The range starts where the previous run ends.
type touchedRun struct {
	Family
	end int // exclusive end offset in Touched.hashes
}

// Limits of a Touched list. When a change would exceed either limit, the Watch sets Touched.All instead.
const (
	maxTouchedHashBytes = 4 << 20
	maxTouchedRuns      = 1 << 14
)

// Wake signals the channel that Changed returns, without blocking. Pending signals are coalesced. The table never calls
// Wake; its owner does, after it has applied a Raft entry or restored a snapshot.
func (w *Watch) Wake() {
	select {
	case w.changed <- struct{}{}:
	default:
	}
}

// Changed returns a channel that receives a value after Wake. The subscriber should then call Take, which may return no
// changes.
func (w *Watch) Changed() <-chan struct{} { return w.changed }

// Take moves the changes since the previous Take into dst, and resets the Watch. The Watch reuses the buffers that dst
// held before the call.
func (w *Watch) Take(dst *Touched) {
	dst.All = false
	dst.runs = dst.runs[:0]
	dst.hashes = dst.hashes[:0]
	w.mu.Lock()
	defer w.mu.Unlock()
	w.touched, *dst = *dst, w.touched
}

// notifyWatch records the chunks of the runs as changed in the table's Watch, if there is one.
func (t *Table) notifyWatch(families []Family, runs []Run) {
	if w := t.watch.Load(); w != nil {
		w.record(families, runs)
	}
}

// record adds the chunks of the runs to the pending changes, or sets Touched.All if they do not fit.
func (w *Watch) record(families []Family, runs []Run) {
	w.mu.Lock()
	defer w.mu.Unlock()
	touched := &w.touched
	if touched.All {
		return
	}
	previousFamily := -1
	for i := range runs {
		run := &runs[i]
		if len(touched.runs) >= maxTouchedRuns || len(touched.hashes)+len(run.Hashes) > maxTouchedHashBytes {
			touched.All = true
			return
		}
		if run.Family != previousFamily { // Consecutive runs of one family are merged.
			previousFamily = run.Family
			touched.runs = append(touched.runs, touchedRun{Family: families[run.Family]})
		}
		touched.hashes = append(touched.hashes, run.Hashes...)
		touched.runs[len(touched.runs)-1].end = len(touched.hashes)
	}
}

// Each yields key families with the concatenated hashes of their changed chunks. A family may be yielded more than
// once. The list is incomplete if t.All is true.
func (t *Touched) Each() iter.Seq2[Family, []byte] {
	return func(yield func(Family, []byte) bool) {
		start := 0
		for _, run := range t.runs {
			if !yield(run.Family, t.hashes[start:run.end]) {
				return
			}
			start = run.end
		}
	}
}
