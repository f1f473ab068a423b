package index

import (
	"slices"
	"sync"
	"sync/atomic"
)

// Frozen is a point-in-time view of the index, created by Freeze. The writer can continue to change the index.
// Several views may exist at a time.
//
// Concurrency: Range may be called from any goroutine, but only one at a time, concurrently with the writer.
// Release may be called from any goroutine, after the last Range has returned.
type Frozen[V any] struct {
	x        *Index[V]
	frozenAt uint64 // Index.clock at Freeze; holders dropped later are still in the view
	shards   []frozenShard
	segments []*segment[V]
	vals     []uint64     // buffer for Range: the slot values of one shard
	alive    []*Holder[V] // buffer for liveHolders
	released atomic.Bool
}

// frozenShard is one shard of a freeze: the shard's table at the time of Freeze, and an undo log of later writes to
// it.
type frozenShard struct {
	older    *frozenShard // the next older freeze of the same table; writer only
	overfull bool         // an undo log has outgrown the table, so the shard must be rebuilt; writer only

	mu    sync.Mutex
	table *table // nil once released
	undo  []undoRecord
}

// undoRecord holds a slot's value from before the writer overwrote it.
type undoRecord struct {
	val  uint64
	slot uint32
}

// Freeze captures the current state for a reader. Cost: O(shards), microseconds.
// Afterwards, each change of a table that is still shared costs some more nanoseconds and
// 16 bytes, until the shard is rebuilt or the freeze released. Writer only.
func (x *Index[V]) Freeze() *Frozen[V] {
	x.clock++
	x.sets.freezeCount++
	x.sets.activeFreezes.Add(1)
	f := &Frozen[V]{x: x, frozenAt: x.clock, shards: make([]frozenShard, len(x.shards))}
	for i := range x.shards {
		s := &x.shards[i]
		fs := &f.shards[i]
		s.pruneReleased()
		fs.table = s.table.Load()
		fs.table.refs.Add(1)
		fs.older = s.frozen
		s.frozen = fs
	}
	dir := *x.sets.dir.Load()
	f.segments = make([]*segment[V], len(x.sets.meta))
	for i := range f.segments {
		f.segments[i] = dir[i].Load()
	}
	return f
}

// Shards returns the number of shards.
func (f *Frozen[V]) Shards() int { return len(f.shards) }

// Range calls fn for every key of a shard and those of its holders that were not
// dead at Freeze (including hidden ones). The slice is valid during the call only.
//
// Order: scattered over the shard, on purpose. In the order of their slots the keys
// would fill a smaller table from its low end while they are loaded into another
// index, and linear probing would degrade to a search through all of them.
func (f *Frozen[V]) Range(shard int, fn func(key Key, holders []*Holder[V])) {
	if f.released.Load() {
		panic("bug: index freeze is ranged over after its release")
	}
	fs := &f.shards[shard]
	slots := fs.table.slots
	// Copy the values first and apply the undo log afterwards. The writer logs a slot before overwriting it, so the
	// log covers every copied value that is newer than the freeze. Applying the log in reverse restores each slot's
	// oldest value.
	f.vals = f.vals[:0]
	for i := range slots {
		f.vals = append(f.vals, atomic.LoadUint64(&slots[i].val))
	}
	fs.mu.Lock()
	for _, v := range slices.Backward(fs.undo) {
		f.vals[v.slot] = v.val
	}
	fs.mu.Unlock()
	step := scatterStride(len(f.vals))
	for n, i := 0, 0; n < len(f.vals); n, i = n+1, (i+step)%len(f.vals) {
		val := f.vals[i]
		if val == 0 || val == emptySet {
			continue
		}
		id := uint32(val)
		set := f.segments[id>>segmentBits][id%segmentSets].Load()
		if alive := f.liveHolders(set.holders); len(alive) > 0 {
			fn(slots[i].key, alive)
		}
	}
	clear(f.alive)
}

// scatterStride returns a stride that visits each of n slots once, with consecutive visits far apart. The stride is
// close to n divided by the golden ratio, and is coprime with n.
func scatterStride(n int) int {
	step := max(n*618/1000, 1)
	for {
		a, b := n, step
		for b != 0 {
			a, b = b, a%b
		}
		if a == 1 {
			return step
		}
		step++
	}
}

// liveHolders filters out the holders that were dropped before the freeze. The result is valid until the next call.
func (f *Frozen[V]) liveHolders(holders []*Holder[V]) []*Holder[V] {
	dead := func(h *Holder[V]) bool {
		droppedAt := h.droppedAt.Load()
		return droppedAt != 0 && droppedAt <= f.frozenAt
	}
	for i, h := range holders {
		if !dead(h) {
			continue
		}
		f.alive = append(f.alive[:0], holders[:i]...)
		for _, h := range holders[i+1:] {
			if !dead(h) {
				f.alive = append(f.alive, h)
			}
		}
		return f.alive
	}
	return holders
}

// Release ends the freeze. The memory that it kept is freed, and the writer stops saving
// old values for it. A second call does nothing.
func (f *Frozen[V]) Release() {
	if f.released.Swap(true) {
		return
	}
	for i := range f.shards {
		fs := &f.shards[i]
		fs.mu.Lock()
		t := fs.table
		fs.table = nil
		fs.undo = nil
		fs.mu.Unlock()
		t.unref(f.x.memory)
	}
	f.segments = nil
	f.vals = nil
	f.alive = nil
	f.x.sets.activeFreezes.Add(-1)
}

// recordUndo appends a slot's value to the undo log of every freeze of the shard's table. Call it before changing
// the slot. It also unlinks released freezes.
func (s *shard) recordUndo(slot int, val uint64) {
	for link := &s.frozen; *link != nil; {
		fs := *link
		fs.mu.Lock()
		if fs.table == nil { // released
			fs.mu.Unlock()
			*link = fs.older
			continue
		}
		fs.undo = append(fs.undo, undoRecord{val, uint32(slot)})
		if len(fs.undo) >= len(fs.table.slots) {
			s.frozen.overfull = true
		}
		fs.mu.Unlock()
		link = &fs.older
	}
}

// pruneReleased unlinks released freezes from the shard's list.
func (s *shard) pruneReleased() {
	for link := &s.frozen; *link != nil; {
		fs := *link
		fs.mu.Lock()
		released := fs.table == nil
		fs.mu.Unlock()
		if released {
			*link = fs.older
		} else {
			link = &fs.older
		}
	}
}
