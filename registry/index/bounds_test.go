package index

import "testing"

// TestIndex_SweepBetweenDrops tests that a sweep also removes a holder that is dropped after the sweep has cleaned part
// of its keys.
func TestIndex_SweepBetweenDrops(t *testing.T) {
	idx := New[int](Options{Shards: 1})
	a, b, c := idx.NewHolder(0), idx.NewHolder(1), idx.NewHolder(2)
	for k := range Key(8) {
		idx.Put(k, []*Holder[int]{a, b, c})
	}
	idx.Drop(a)
	for idx.DeadEntries() == 8 {
		idx.Sweep(1)
	}
	idx.Drop(b)
	for range 10 {
		idx.Sweep(len(idx.shards[0].table.Load().slots))
	}
	checkAccounting(t, idx)
	for k := range Key(8) {
		if got := idx.Holders(k); len(got) != 1 || got[0] != c {
			t.Fatalf("key %d: got %d holders after the sweep, want only c", k, len(got))
		}
	}
}

// TestSetTable_DetectsStaleID tests that the slot value of a freed holder set resolves to nothing, even after its ID is
// reused. A slow reader may still have such a value.
func TestSetTable_DetectsStaleID(t *testing.T) {
	idx := New[int](Options{})
	idx.sets.maxRetired = 0 // Free unused sets immediately.
	a, b := idx.NewHolder(0), idx.NewHolder(1)
	slotValue := func(k Key) uint64 {
		_, val := idx.shardFor(mix(k)).table.Load().find(k, mix(k)<<idx.shardBits)
		return val
	}
	idx.Admit(a, 1)
	old := slotValue(1)
	idx.Evict(a, 1)
	if idx.sets.get(old) != nil {
		t.Fatal("get(freed set) returned a set, want nil")
	}
	idx.Admit(b, 2)
	if uint32(slotValue(2)) != uint32(old) {
		t.Fatalf("got set id %d, want %d again", uint32(slotValue(2)), uint32(old))
	}
	if idx.sets.get(old) != nil {
		t.Fatal("get(freed set) returned the set that reuses its ID, want nil")
	}
}

// TestIndex_ShrinksWhenEmptied tests that the index releases at least three quarters of its growth once all keys are
// evicted or swept.
func TestIndex_ShrinksWhenEmptied(t *testing.T) {
	empty := New[int](Options{}).Bytes()
	keys, evictAll := make([]Key, 100_000), []byte(nil)
	for i := range keys {
		keys[i] = Key(i)
	}
	for range len(keys) / 8 {
		evictAll = append(evictAll, 0xff)
	}
	for name, removeKeys := range map[string]func(*Index[int], *Holder[int]){
		"evict": func(idx *Index[int], h *Holder[int]) { Apply(idx, h, keys, evictAll) },
		"sweep": func(idx *Index[int], h *Holder[int]) {
			idx.Drop(h)
			for idx.DeadEntries() > 0 {
				idx.Sweep(1000)
			}
		},
	} {
		idx := New[int](Options{})
		h := idx.NewHolder(0)
		Apply(idx, h, keys, nil)
		full := idx.Bytes()
		removeKeys(idx, h)
		if got := idx.Bytes(); idx.Len() != 0 || got-empty > (full-empty)/4 {
			t.Errorf("%s: got %d keys and %d bytes, want 0 and at most %d", name, idx.Len(), got, empty+(full-empty)/4)
		}
	}
}

// TestFrozen_UndoIsBounded tests that the undo log of a frozen view never outgrows its table, however many writes
// follow.
func TestFrozen_UndoIsBounded(t *testing.T) {
	idx := New[int](Options{Shards: 1})
	h := idx.NewHolder(0)
	idx.Admit(h, 1)
	f := idx.Freeze()
	defer f.Release()
	for range 1000 {
		idx.Evict(h, 1)
		idx.Admit(h, 1)
	}
	if n := len(f.shards[0].undo); n > minSlots {
		t.Errorf("got %d undo records, want at most %d", n, minSlots)
	}
	seen := 0
	f.Range(0, func(Key, []*Holder[int]) { seen++ })
	if seen != 1 {
		t.Errorf("freeze: got %d keys, want 1", seen)
	}
}

// TestIndex_LoadsWithoutGrowing tests that loading a snapshot shard by shard allocates each table but the first at its
// final size. A restore must be frugal, because the old index is still in memory.
func TestIndex_LoadsWithoutGrowing(t *testing.T) {
	const shards, keys = 32, 200_000
	from := New[int](Options{Shards: shards})
	h := from.NewHolder(0)
	for k := range Key(keys) {
		from.Admit(h, k)
	}
	f := from.Freeze()
	defer f.Release()
	to := New[int](Options{Shards: shards})
	loaded := []*Holder[int]{to.NewHolder(0)}
	allocated, tables := 0, map[*table]bool{}
	for i := range f.Shards() {
		f.Range(i, func(key Key, _ []*Holder[int]) {
			to.Put(key, loaded)
			if current := to.shards[i].table.Load(); !tables[current] {
				tables[current] = true
				allocated += len(current.slots)
			}
		})
	}
	checkAccounting(t, to)
	if to.Len() != keys {
		t.Fatalf("got %d keys, want %d", to.Len(), keys)
	}
	// The optimum is 1/0.65 slots per key. Growing every shard from empty takes 5.
	if perKey := float64(allocated) / keys; perKey > 2 {
		t.Errorf("got %.1f allocated slots per key, want at most 2", perKey)
	}
}
