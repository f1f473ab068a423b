package index

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
)

// TestIndex_DistinctHolderSets tests that holder sets are freed and their IDs reused when almost every key has a
// different set, and that a concurrent reader never sees another key's holders.
func TestIndex_DistinctHolderSets(t *testing.T) {
	const keys, holders, holdersPerKey = 6000, 500, 3
	idx := New[int](Options{Shards: 4})
	all := make([]*Holder[int], holders)
	for i := range all {
		all[i] = idx.NewHolder(i)
	}
	rng := rand.New(rand.NewPCG(3, 3))
	holdersOf := make([][holdersPerKey]int, keys)
	for k := range holdersOf {
		for i := range holdersOf[k] {
			holdersOf[k][i] = rng.IntN(holders)
		}
	}
	var done atomic.Bool
	var wg sync.WaitGroup
	wg.Go(func() {
		for k := 0; !done.Load(); k = (k + 1) % keys {
			for _, h := range idx.Holders(Key(k)) {
				if p := holdersOf[k]; h.V != p[0] && h.V != p[1] && h.V != p[2] {
					t.Errorf("key %d: got holder %d, want one of %v", k, h.V, p)
					return
				}
			}
		}
	})
	for range 2 {
		for i := range holdersPerKey {
			for k := range holdersOf {
				idx.Admit(all[holdersOf[k][i]], Key(k))
			}
		}
		checkAccounting(t, idx)
		full := idx.Bytes()
		for i := range holdersPerKey {
			for k := range holdersOf {
				idx.Evict(all[holdersOf[k][i]], Key(k))
			}
		}
		checkAccounting(t, idx)
		if idx.Len() != 0 || len(idx.sets.byHash) > maxRetired || idx.Bytes() > full {
			t.Errorf("after evicting all: got %d keys, %d sets and %d bytes, want 0, at most %d and at most %d",
				idx.Len(), len(idx.sets.byHash), idx.Bytes(), maxRetired, full)
		}
		if limit := uint32(keys + maxRetired + 2); idx.sets.nextID > limit {
			t.Errorf("got %d set IDs for %d keys, want at most %d", idx.sets.nextID, keys, limit)
		}
	}
	done.Store(true)
	wg.Wait()
}

// TestIndex_RetiredSetsAreBounded tests that the unused sets that are kept for reuse have at most maxRetiredHolders
// holders in total.
func TestIndex_RetiredSetsAreBounded(t *testing.T) {
	idx := New[int](Options{})
	for i := range 2000 {
		idx.Admit(idx.NewHolder(i), 1)
	}
	held := 0
	for _, id := range idx.sets.retired {
		held += idx.sets.holderCount(id, idx.sets.metaOf(id))
	}
	if held != idx.sets.retiredHolders || held > maxRetiredHolders {
		t.Fatalf("got %d holders in retired sets and a counter of %d, want them equal and at most %d",
			held, idx.sets.retiredHolders, maxRetiredHolders)
	}
	checkAccounting(t, idx)
}

// TestIndex_ShardRebuildsAreStaggered tests that the shards grow at different times, so that no batch has to rebuild
// many of them.
func TestIndex_ShardRebuildsAreStaggered(t *testing.T) {
	idx := New[int](Options{Shards: 64})
	h := idx.NewHolder(0)
	const keys, batch = 400_000, 1000
	list := make([]Key, batch)
	worst := 0
	for at := 0; at < keys; at += batch {
		for i := range list {
			list[i] = Key(at + i)
		}
		var before [64]*table
		for i := range before {
			before[i] = idx.shards[i].table.Load()
		}
		Apply(idx, h, list, nil)
		rebuilt := 0
		for i := range before {
			if idx.shards[i].table.Load() != before[i] {
				rebuilt++
			}
		}
		if at > keys/4 {
			worst = max(worst, rebuilt)
		}
	}
	if worst > 8 || worst == 0 {
		t.Fatalf("got up to %d of 64 shards rebuilt by a batch of %d keys, want 1 to 8", worst, batch)
	}
}
