package index

import (
	"sync/atomic"
	"unsafe"
)

const (
	slotBytes = 16
	minSlots  = 16
)

// Memory provides space for large tables outside of Go's heap. Freed space must stay
// readable, even when it is reused, for as long as the Memory itself is referenced.
//
// Concurrency: any goroutine.
type Memory interface {
	// Alloc returns zeroed memory, aligned to 8 bytes, or nil; the table is then in Go's
	// heap.
	Alloc(bytes int) []byte
	Free([]byte)
	// Prepare does a part of the work for the next Alloc in advance.
	Prepare()
}

// slot maps a key to its holder set. val is 0 in an unused slot, which ends a probe. Otherwise val identifies a
// holder set (see setTable). Once a slot is used, its key never changes for the lifetime of the table.
type slot struct{ key, val uint64 }

// table is an open-addressing table with linear probing. A key's position increases with its hash, so a rebuild
// reads and writes in order.
type table struct {
	slots []slot
	limit int          // number of used slots at which the table is rebuilt
	mem   []byte       // the memory of slots, if outside of Go's heap
	refs  atomic.Int32 // reference count: one for the owning shard, plus one per freeze
}

// newTable returns an empty table with one reference, which belongs to its shard. It uses the Go heap if memory is
// nil or declines the allocation.
func newTable(slots int, memory Memory) *table {
	t := &table{limit: slots - slots/5}
	t.refs.Store(1)
	if memory != nil {
		t.mem = memory.Alloc(slots * slotBytes)
		if t.mem != nil {
			t.slots = unsafe.Slice((*slot)(unsafe.Pointer(unsafe.SliceData(t.mem))), slots)
			return t
		}
	}
	t.slots = make([]slot, slots)
	return t
}

// unref drops one reference and frees the table's memory after the last one. Readers hold no reference, so they may
// read memory that has been reused. They detect this by checking afterwards that the shard's table is unchanged.
func (t *table) unref(memory Memory) {
	if t.refs.Add(-1) == 0 && t.mem != nil {
		memory.Free(t.mem)
	}
}

// slotsFor is the size of a table for the given number of live keys. Tables are rebuilt
// when they are 80 % full. A new one is 52 to 60 % full, depending on the shard's
// position among the others (spread, 0 to 1), so that shards are not all rebuilt at the
// same time. That takes 20 to 31 bytes a key, and two to three copies of a key by the
// time a table has grown past it.
func slotsFor(live int, spread float64) int {
	return max(minSlots, int(float64(live)/(0.52+0.08*spread))+1)
}

// find returns the slot of a key, or the free slot where it would go, and that slot's value as it was at some
// moment of the call. Any goroutine; readers must check afterwards that the table is still the shard's current
// table, because a replaced table's memory may be reused at once.
func (t *table) find(key Key, hash uint64) (int, uint64) {
	s := t.slots
	i := scale(hash, len(s))
	var wrapped bool
	for {
		if i >= len(s) {
			if wrapped { // a valid table is never full, so this memory has been reused
				return 0, 0
			}
			i = 0
			wrapped = true
		}
		// Load the value first. The writer stores the key before the value, so a nonzero value implies a valid key.
		v := atomic.LoadUint64(&s[i].val)
		if v == 0 || atomic.LoadUint64(&s[i].key) == key {
			return i, v
		}
		i++
	}
}

// insertUnpublished inserts a key that is not yet in the table. It uses plain stores, so readers must not have
// access to the table yet.
func (t *table) insertUnpublished(key Key, hash, val uint64) {
	s := t.slots
	for i := scale(hash, len(s)); ; i++ {
		if i >= len(s) {
			i = 0
		}
		if s[i].val == 0 {
			s[i] = slot{key, val}
			return
		}
	}
}

// shard is the writer's data about one part of the keys. Readers use only the table's
// pointer, which is stored elsewhere (Index.tables): here, each change of a count would
// evict it from their caches.
type shard struct {
	table  *atomic.Pointer[table]
	used   int          // number of used slots, including tombstones (slots with the empty set)
	live   int          // number of slots whose set is not empty
	frozen *frozenShard // the freezes that still read the table, newest first
	spread float64      // shard index scaled to [0, 1); staggers rebuilds (see slotsFor)
}

// store changes a slot's value from old to val, and writes the key first if the slot was
// free. Freezes that still read this table record the old value before that.
func (s *shard) store(t *table, i int, key Key, old, val uint64) {
	if s.frozen != nil {
		s.recordUndo(i, old)
	}
	if old == 0 {
		t.slots[i].key = key
		s.used++
	}
	atomic.StoreUint64(&t.slots[i].val, val)
	wasLive := old != 0 && old != emptySet
	isLive := val != emptySet
	if isLive && !wasLive {
		s.live++
	} else if wasLive && !isLive {
		s.live--
	}
}

// rebuild moves the live keys into a new table, with room for at least the given number
// of keys, and publishes it. It frees no set, so the values that readers find in the old
// table remain valid. It returns the change in bytes.
func (s *shard) rebuild(shardBits uint, capacity int, memory Memory) int64 {
	old := s.table.Load()
	next := newTable(slotsFor(max(s.live, capacity), s.spread), memory)
	for i := range old.slots {
		if e := old.slots[i]; e.val != 0 && e.val != emptySet {
			next.insertUnpublished(e.key, mix(e.key)<<shardBits, e.val)
		}
	}
	s.table.Store(next)
	s.used = s.live
	s.frozen = nil // the old table is not written any more: the freezes own it
	old.unref(memory)
	return int64(len(next.slots)-len(old.slots)) * slotBytes
}

// orEmpty returns emptySet for the value of an unused slot, and any other value unchanged.
func orEmpty(val uint64) uint64 {
	if val == 0 {
		return emptySet
	}
	return val
}
