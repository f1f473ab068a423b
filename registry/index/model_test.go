package index

import (
	"encoding/binary"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

// model is a reference implementation of the index, with plain maps.
type model struct {
	keys    map[Key]map[*Holder[int]]bool
	holders []*Holder[int] // in order of creation, including dropped ones
	dead    map[*Holder[int]]bool
}

// liveHolders returns the holders of a key that are not dropped, in order of creation.
func (m *model) liveHolders(k Key) []*Holder[int] {
	var list []*Holder[int]
	for _, h := range m.holders {
		if m.keys[k][h] && !m.dead[h] {
			list = append(list, h)
		}
	}
	return list
}

func (m *model) snapshot() map[Key][]*Holder[int] {
	all := make(map[Key][]*Holder[int])
	for k := range m.keys {
		if list := m.liveHolders(k); len(list) > 0 {
			all[k] = list
		}
	}
	return all
}

// check compares each key's holders, and each holder's count and checksum, with the model.
func (m *model) check(t *rapid.T, idx *Index[int], keys []Key) {
	counts, sums := make(map[*Holder[int]]int64), make(map[*Holder[int]]uint64)
	for _, k := range keys {
		var got []*Holder[int]
		for _, h := range idx.Holders(k) {
			if h.Visible() {
				got = append(got, h)
			} else if !m.keys[k][h] {
				t.Fatalf("key %d: got dropped holder %d, want only holders that had the key", k, h.V)
			}
		}
		want := m.liveHolders(k)
		if !slices.Equal(got, want) {
			t.Fatalf("key %d: got %d holders, want %d", k, len(got), len(want))
		}
		for _, h := range want {
			counts[h]++
			sums[h] += KeySum(k)
		}
	}
	for _, h := range m.holders {
		if h.Count() != counts[h] || h.Sum() != sums[h] {
			t.Fatalf("holder %d: got count %d, sum %x, want %d, %x", h.V, h.Count(), h.Sum(), counts[h], sums[h])
		}
	}
	checkAccounting(t, idx)
}

// checkAccounting recomputes the index's counters, reference counts and size from its tables, and compares them with
// those that it maintains.
func checkAccounting(t rapid.TB, idx *Index[int]) {
	t.Helper()

	// Count the slots, and their references to the interned holder sets.
	refs := make(map[uint32]uint32)
	var dead, live int64
	for i := range idx.shards {
		s := &idx.shards[i]
		used, alive := 0, 0
		for _, e := range s.table.Load().slots {
			if e.val == 0 {
				continue
			}
			used++
			if e.val == emptySet {
				continue
			}
			alive++
			set := idx.sets.get(e.val)
			if set == nil {
				t.Fatalf("key %d refers to a freed set, want a live one", e.key)
			}
			refs[uint32(e.val)]++
			for _, h := range set.holders {
				if h.State() == Dead {
					dead++
				}
			}
		}
		if s.used != used || s.live != alive || used > s.table.Load().limit {
			t.Fatalf("shard %d: got used %d, live %d, want %d, %d, limit %d",
				i, s.used, s.live, used, alive, s.table.Load().limit)
		}
		live += int64(alive)
	}
	if idx.DeadEntries() != dead || idx.Len() != live {
		t.Fatalf("got dead entries %d, len %d, want %d, %d", idx.DeadEntries(), idx.Len(), dead, live)
	}

	// Each set is either free and unreferenced, or unique and correctly counted.
	free := make(map[uint32]bool)
	for _, id := range idx.sets.free {
		free[id] = true
	}
	seen, hashes := make(map[string]bool), make(map[uint64]bool)
	var bytes int64
	for id := uint32(1); id < idx.sets.nextID; id++ {
		meta := idx.sets.metaOf(id)
		set := idx.sets.get(uint64(meta.gen)<<32 | uint64(id))
		if set == nil {
			if refs[id] != 0 || !free[id] {
				t.Fatalf("freed set %d: got %d references, on the free list = %t, want 0 and true",
					id, refs[id], free[id])
			}
			continue
		}
		if meta.refs&^queuedBit != refs[id] {
			t.Fatalf("set %d: got %d references, want %d", id, meta.refs&^queuedBit, refs[id])
		}
		var members []byte
		for _, h := range set.holders {
			members = binary.AppendUvarint(members, h.seq)
		}
		if seen[string(members)] {
			t.Fatalf("set %d duplicates another, want each set interned once", id)
		}
		seen[string(members)], hashes[meta.hash] = true, true
		bytes += setBytes(len(set.holders))
	}
	if len(idx.sets.byHash) != len(hashes) {
		t.Fatalf("got %d interned hashes, want %d", len(idx.sets.byHash), len(hashes))
	}

	// Add the fixed overheads. The factors are element sizes in bytes.
	bytes += int64(len(idx.sets.meta))*segmentSets*32 + int64(len(*idx.sets.dir.Load()))*8
	if idx.sets.bytes != bytes {
		t.Fatalf("size of the sets = %d bytes, want %d", idx.sets.bytes, bytes)
	}
	bytes += int64(len(idx.shards))*64 + int64(len(idx.transitions))*24 + int64(len(idx.evicted))*4
	for i := range idx.shards {
		bytes += int64(len(idx.shards[i].table.Load().slots)) * slotBytes
	}
	if idx.Bytes() != bytes {
		t.Fatalf("got %d bytes, want %d", idx.Bytes(), bytes)
	}
}

// frozenView is a frozen index, with the contents that it must keep until it is released.
type frozenView struct {
	frozen *Frozen[int]
	want   map[Key][]*Holder[int]
}

func (view frozenView) check(t *rapid.T) {
	got := make(map[Key][]*Holder[int])
	for i := range view.frozen.Shards() {
		view.frozen.Range(i, func(k Key, holders []*Holder[int]) {
			if got[k] != nil {
				t.Fatalf("frozen view: got key %d twice, want it once", k)
			}
			got[k] = slices.Clone(holders)
		})
	}
	if !maps.EqualFunc(got, view.want, func(a, b []*Holder[int]) bool { return slices.Equal(a, b) }) {
		t.Fatalf("frozen view has changed: got %d keys, want the original %d with their holders",
			len(got), len(view.want))
	}
}

// TestIndex_MatchesModel tests that the index and its frozen views agree with the model after every random operation.
func TestIndex_MatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		idx := New[int](Options{Shards: rapid.SampledFrom([]int{1, 2, 8}).Draw(t, "shards")})
		idx.sets.maxRetired = rapid.SampledFrom([]int{0, 1, 7, maxRetired}).Draw(t, "retired")
		m := &model{keys: make(map[Key]map[*Holder[int]]bool), dead: make(map[*Holder[int]]bool)}
		keyCount := rapid.SampledFrom([]int{8, 100, 600}).Draw(t, "span")
		keys := make([]Key, keyCount)
		stride := rapid.SampledFrom([]Key{1, 1 << 32, 1<<63 + 1}).Draw(t, "stride")
		for i := range keys {
			keys[i] = Key(i) * stride
			m.keys[keys[i]] = make(map[*Holder[int]]bool)
		}
		anyKey := rapid.Custom(func(t *rapid.T) Key { return keys[rapid.IntRange(0, keyCount-1).Draw(t, "key")] })
		collidingHashes := rapid.Bool().Draw(t, "colliding hashes")
		newHolder := func() {
			h := idx.NewHolder(len(m.holders))
			if collidingHashes {
				h.hash &= 1
			}
			m.holders = append(m.holders, h)
		}
		newHolder()
		anyHolder := func(t *rapid.T) *Holder[int] {
			return m.holders[rapid.IntRange(0, len(m.holders)-1).Draw(t, "holder")]
		}
		// set updates the model, and reports whether that changed it.
		set := func(h *Holder[int], k Key, held bool) (changed bool) {
			if m.dead[h] || m.keys[k][h] == held {
				return false
			}
			if held {
				m.keys[k][h] = true
			} else {
				delete(m.keys[k], h)
			}
			return true
		}
		var views []frozenView
		t.Repeat(map[string]func(*rapid.T){
			"holder": func(t *rapid.T) { newHolder() },
			"admit": func(t *rapid.T) {
				h, k := anyHolder(t), anyKey.Draw(t, "k")
				if got, want := idx.Admit(h, k), set(h, k, true); got != want {
					t.Fatalf("admit: got %v, want %v", got, want)
				}
			},
			"evict": func(t *rapid.T) {
				h, k := anyHolder(t), anyKey.Draw(t, "k")
				if got, want := idx.Evict(h, k), set(h, k, false); got != want {
					t.Fatalf("evict: got %v, want %v", got, want)
				}
			},
			"apply": func(t *rapid.T) {
				h := anyHolder(t)
				batch := rapid.SliceOfN(anyKey, 0, 200).Draw(t, "batch")
				bits := rapid.SliceOfN(rapid.Byte(), 0, len(batch)/8+1).Draw(t, "bits")
				var admitted, evicted int
				for i, k := range batch {
					evict := i/8 < len(bits) && bits[i/8]>>(i%8)&1 == 1
					if changed := set(h, k, !evict); changed && evict {
						evicted++
					} else if changed {
						admitted++
					}
				}
				before := h.Count()
				gotAdmitted, gotEvicted := Apply(idx, h, batch, bits)
				if gotAdmitted != admitted || gotEvicted != evicted || h.Count() != before+int64(admitted-evicted) {
					t.Fatalf("apply: got %d in, %d out, count %d, want %d, %d, %d",
						gotAdmitted, gotEvicted, h.Count(), admitted, evicted, before+int64(admitted-evicted))
				}
			},
			"put": func(t *rapid.T) {
				k := anyKey.Draw(t, "k")
				var list []*Holder[int]
				want := 0
				for range rapid.IntRange(0, 12).Draw(t, "n") {
					h := anyHolder(t)
					list = append(list, h)
					if set(h, k, true) {
						want++
					}
				}
				if got := idx.Put(k, list); got != want {
					t.Fatalf("put: got %d, want %d", got, want)
				}
			},
			"drop": func(t *rapid.T) {
				h := anyHolder(t)
				idx.Drop(h)
				m.dead[h] = true
				newHolder()
			},
			"sweep": func(t *rapid.T) { idx.Sweep(rapid.IntRange(0, 300).Draw(t, "slots")) },
			"sweep all": func(t *rapid.T) {
				for i := 0; idx.DeadEntries() > 0; i++ {
					if i > 100 {
						t.Fatalf("got %d dead entries after 100 sweeps, want 0", idx.DeadEntries())
					}
					idx.Sweep(1 << 16)
				}
			},
			"freeze": func(t *rapid.T) {
				if len(views) < 3 {
					views = append(views, frozenView{idx.Freeze(), m.snapshot()})
				}
			},
			"release": func(t *rapid.T) {
				if n := len(views); n > 0 {
					i := rapid.IntRange(0, n-1).Draw(t, "freeze")
					views[i].check(t)
					views[i].frozen.Release()
					views[i].frozen.Release() // Release is idempotent.
					views = slices.Delete(views, i, i+1)
				}
			},
			"": func(t *rapid.T) {
				m.check(t, idx, keys)
				for _, view := range views {
					view.check(t)
				}
			},
		})
	})
}
