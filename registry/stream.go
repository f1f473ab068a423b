package registry

import (
	"fmt"
	"math/bits"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry/index"
)

// stream tracks the cache events of one storage location of one worker, and the keys that result from them.
type stream struct {
	worker        *worker
	slot          uint32
	Lossy         atomic.Bool // published by the writer
	nextBeforeGap int64       // expected sequence number before the last gap; a local hint for duplicateDetector
	size          sizeEstimate

	// The fields below are guarded by Registry.mu, except for Location and Number, which never change. Lock-free
	// readers reach the holder through the index, never through this field.
	Holder *index.Holder[*stream]
	Sync   *fullSync // nil when none is running
	StreamState
}

// ApplyOps applies a run of operations to a stream, whatever their numbers, as LMCache does. A break in the numbers
// marks the stream lossy. Late operations, which were received by the worker's previous replica, are not applied.
// Their loss was recorded when later operations overtook them.
//
// Cost: one index operation per key, two while the stream is in a full sync.
func (r *Registry) ApplyOps(o Ops) OpsResult {
	r.mu.Lock()
	defer r.mu.Unlock()

	w := r.workers[o.Stream.WorkerRef]
	if w == nil && len(o.Keys) > 0 {
		w = r.adopt(o.Stream.WorkerRef, o.At)
	}
	if w == nil {
		return OpsResult{Unknown: true}
	}
	if len(o.Keys) == 0 {
		return OpsResult{}
	}
	w.lastEvent = max(w.lastEvent, o.At)
	st, refused := r.openStream(w, o.Stream.Location)
	if st == nil {
		return OpsResult{Rejected: refused}
	}
	// A repeated 0 must be checked by itself; see isRepeatedZero.
	if st.Sequence.isRepeatedZero(o) && len(o.Keys) > 1 {
		zero := o
		zero.Keys = o.Keys[:1]
		r.checkAndApplyRun(st, zero)
		o = o.withoutFirst(1)
		o.Continues = true
	}
	return r.checkAndApplyRun(st, o)
}

// checkAndApplyRun checks the sequence numbers of a run, records gaps, and applies the operations that are not
// late.
func (r *Registry) checkAndApplyRun(st *stream, o Ops) OpsResult {
	w := st.worker
	expected := st.Sequence.Next
	check := st.Sequence.check(o, w)
	res := OpsResult{Gap: check.gap, Late: check.late}
	if check.lossy {
		r.markLossy(st)
	}
	if check.late > 0 {
		r.state.Late += int64(check.late)
		o = o.withoutFirst(check.late)
		if len(o.Keys) == 0 {
			return res
		}
	}
	if check.gap {
		// If the numbers resume where they broke off at the previous gap, two processes may be taking turns.
		if o.First == st.nextBeforeGap && st.nextBeforeGap != 0 {
			w.duplicates.recordReturn(o.At)
		}
		st.nextBeforeGap = expected
		if !st.Sequence.Counted { // the first gap of its message
			st.Sequence.Counted = true
			st.Gaps++
			r.state.Gaps++
		}
	}
	marked := r.marks.countEvictions(st, o)
	before := st.Holder.Count()
	admitted := r.applyRun(st, o)
	st.observeSize(o, before, marked)
	if w.PluginProtocol < pluginwire.OldestSupported {
		r.observeStores(st, o, marked)
	}
	if st.Sync != nil {
		r.applyToShadow(st, o)
	}
	r.markStoring(st, admitted)
	return res
}

// applyRun applies a run to a stream's holder and reports whether it admitted a key.
//
// A stream that has lost events stops being lossy when its last key is evicted: it then claims no keys, so it cannot be
// wrong about any. This excludes the CPU cache, which a full sync repairs. If a run may empty such a stream, it is
// applied key by key, so that the result does not depend on where the run was cut.
func (r *Registry) applyRun(st *stream, o Ops) (admitted bool) {
	recoversWhenEmpty := st.Lossy.Load() && st.Location != CPULocation && st.Sync == nil
	if !recoversWhenEmpty || o.Evict.count() < st.Holder.Count() {
		added, _ := index.Apply(r.idx, st.Holder, o.Keys, o.Evict)
		return added > 0
	}
	for i, k := range o.Keys {
		if !o.Evict.Has(i) {
			admitted = r.idx.Admit(st.Holder, index.Key(k)) || admitted
		} else if r.idx.Evict(st.Holder, index.Key(k)) && st.Holder.Count() == 0 {
			st.Lossy.Store(false)
		}
	}
	return admitted
}

// count returns the number of integers in the set.
func (b Bitmap) count() (n int64) {
	for _, set := range b {
		n += int64(bits.OnesCount8(set))
	}
	return n
}

// markStoring records that a stream has held a key, if stores is true. From then on, a lookup hit requires the
// stream's worker.
func (r *Registry) markStoring(st *stream, stores bool) {
	if stores && !st.Stores {
		st.Stores = true
		st.worker.instance.publishStoring()
	}
}

// openStream returns a worker's stream, which it creates if necessary. If it cannot,
// refused says why.
func (r *Registry) openStream(w *worker, location string) (st *stream, refused string) {
	if st := w.stream(location); st != nil {
		return st, ""
	}
	if len(w.Streams) >= r.opts.MaxLocations {
		return nil, fmt.Sprintf("worker %q/%d has %d locations, which is the limit: %q is not kept",
			w.Instance, w.Worker, len(w.Streams), location)
	}
	st = r.newStream(w, StreamState{Location: location, Number: r.nextNumber()})
	st.Lossy.Store(w.Adopted)
	return st, ""
}

// newStream adds a stream with the given state and an empty holder to w.
func (r *Registry) newStream(w *worker, s StreamState) *stream {
	st := &stream{worker: w, slot: r.streamSlots.allocate(), StreamState: s}
	st.Holder = r.idx.NewHolder(st)
	w.Streams = append(w.Streams, st)
	return st
}

// dropStreams drops all streams of a worker, with their keys and syncs.
func (r *Registry) dropStreams(w *worker) {
	if len(w.Streams) == 0 {
		return
	}
	for _, st := range w.Streams {
		if r.discardSync(st) {
			r.syncs.Dropped++
		}
		r.idx.Drop(st.Holder)
		r.streamSlots.free(st.slot)
	}
	w.Streams = nil
	w.instance.publishStoring()
}

// markLossy records that a stream has lost events. A running full sync may not cover the lost events, so the stream
// stays lossy after that sync. Otherwise the worker needs a full sync if the stream is its CPU cache, the only location
// that supports one.
func (r *Registry) markLossy(st *stream) {
	st.Lossy.Store(true)
	switch {
	case st.Sync != nil:
		st.Sync.Tainted = true
	case st.Location == CPULocation:
		st.worker.requireSync(ReasonEventsLost)
	}
}

// requireSync records that a worker needs a full sync. The first reason is kept.
func (w *worker) requireSync(reason string) {
	if w.Wanted == "" {
		w.Wanted = reason
	}
}

func (st *stream) ref() StreamRef {
	return StreamRef{WorkerRef: st.worker.WorkerRef, Location: st.Location}
}
