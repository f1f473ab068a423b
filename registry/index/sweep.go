package index

// Sweep removes dead holders from up to the given number of slots, resuming where the last call ended and wrapping
// around. It does nothing when nothing is dead.
//
// Determinism: it never changes what readers see, nor any count but DeadEntries, Len and
// Bytes. Cost: a few nanoseconds a slot. When the sweep has emptied most of a table, the
// table is rebuilt smaller after its last slot. It also prepares the memory of the next table.
// Writer only.
func (x *Index[V]) Sweep(slots int) {
	if x.memory != nil {
		x.memory.Prepare()
	}
	for slots > 0 && x.deadEntries > 0 {
		s := &x.shards[x.sweepAt.shard]
		from := x.sweepAt.slot
		n := len(s.table.Load().slots)
		to := min(n, from+slots)
		x.sweepSlots(s, from, to)
		slots -= max(1, to-from) // the table may have shrunk below the sweep position
		x.sweepAt.slot = to
		if to >= n {
			x.sweepAt.slot = 0
			x.sweepAt.shard = (x.sweepAt.shard + 1) % len(x.shards)
			x.shrinkIfSparse(s)
		}
	}
	x.publish()
}

// sweepSlots removes dead holders from the slots of s in the range [from, to).
func (x *Index[V]) sweepSlots(s *shard, from, to int) {
	for i := from; i < to && x.deadEntries > 0; i++ {
		t := s.table.Load() // updateSlot may have rebuilt the table; the next pass covers moved keys
		if i >= len(t.slots) {
			return
		}
		key, val := t.slots[i].key, t.slots[i].val
		if val == 0 || val == emptySet {
			continue
		}
		m := x.sets.metaOf(uint32(val))
		if m.cleanAt == x.dropCount {
			continue
		}
		next := x.transition(removeDead, val, nil)
		x.sets.metaOf(uint32(next)).cleanAt = x.dropCount
		if next == val {
			continue
		}
		x.deadEntries -= int64(len(x.sets.get(val).holders) - len(x.sets.get(next).holders))
		x.updateSlot(s, t, i, key, val, next)
	}
}
