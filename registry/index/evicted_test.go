package index

import (
	"slices"
	"sync"
	"testing"
)

// TestIndex_Evicted tests that a key counts as evicted from when its last holder evicts it until it is admitted again.
// Dropping a holder does not count.
func TestIndex_Evicted(t *testing.T) {
	idx := New[int](Options{Shards: 4})
	a, b := idx.NewHolder(1), idx.NewHolder(2)
	check := func(what string, key Key, want bool) {
		t.Helper()
		if got := idx.Evicted(key); got != want {
			t.Errorf("%s: Evicted(%d) = %t, want %t", what, key, got, want)
		}
	}
	Apply(idx, a, []Key{1, 2, 3, 4}, nil)
	Apply(idx, b, []Key{2}, nil)
	check("held", 1, false)
	Apply(idx, a, []Key{1, 2, 9}, []byte{0b111})
	check("evicted by its only holder", 1, true)
	check("evicted by one of two holders", 2, false)
	check("never held", 9, false)
	idx.Evict(b, 2)
	check("evicted by both holders", 2, true)
	idx.Drop(a)
	idx.Sweep(1 << 20)
	check("holder dropped", 3, false)
	Apply(idx, b, []Key{1}, nil)
	check("admitted again", 1, false)
	idx.Drop(b)
	idx.Sweep(1 << 20)
	check("admitted again, and then dropped", 1, false)
}

// TestIndex_EvictedInOneRun tests that a key that is evicted and readmitted in one run does not count as evicted, even
// if the run shrinks its shard in between.
func TestIndex_EvictedInOneRun(t *testing.T) {
	const n = 10_000 // enough for two rebuilds
	idx := New[int](Options{Shards: 1})
	h := idx.NewHolder(1)
	held := make([]Key, n)
	for i := range held {
		held[i] = Key(i)
	}
	Apply(idx, h, held, nil)
	readmitted := held[n-100:]
	// The bitmap marks only the first n operations as evicts.
	Apply(idx, h, slices.Concat(held, readmitted), slices.Repeat([]byte{0xff}, n/8))
	for _, k := range readmitted {
		if idx.Evicted(k) {
			t.Fatalf("Evicted(%d) = true after its readmission, want false", k)
		}
	}
	Apply(idx, h, readmitted[:1], []byte{1})
	if !idx.Evicted(readmitted[0]) {
		t.Errorf("Evicted(%d) = false after another evict, want true", readmitted[0])
	}
}

// TestIndex_EvictedKeepsRecentKeys tests that the fixed-size table of evicted keys remembers mostly the recent ones
// when it overflows.
func TestIndex_EvictedKeepsRecentKeys(t *testing.T) {
	const evictedSlots, n = 1 << evictedBits, 3 << evictedBits
	idx := New[int](Options{Shards: 4})
	h := idx.NewHolder(1)
	keys := make([]Key, n)
	for i := range keys {
		keys[i] = Key(i)
	}
	Apply(idx, h, keys, nil)
	Apply(idx, h, keys, slices.Repeat([]byte{0xff}, n/8))
	countEvicted := func(keys []Key) (n int) {
		for _, k := range keys {
			if idx.Evicted(k) {
				n++
			}
		}
		return n
	}
	// A key is remembered until a later one hashes to its slot.
	if got := countEvicted(keys[n-1000:]); got < 980 {
		t.Errorf("got %d of the last 1000 keys, want at least 980", got)
	}
	if got := countEvicted(keys[n-evictedSlots:]); got < evictedSlots*60/100 {
		t.Errorf("got %d of the last %d keys, want at least 60%%", got, evictedSlots)
	}
	if got := countEvicted(keys[:evictedSlots]); got > evictedSlots*12/100 {
		t.Errorf("got %d of the first %d keys, want at most 12%%", got, evictedSlots)
	}
}

// TestIndex_EvictedConcurrentReads tests that Evicted is safe to call during writes. It relies on the race detector.
func TestIndex_EvictedConcurrentReads(t *testing.T) {
	idx := New[int](Options{Shards: 4})
	h := idx.NewHolder(1)
	done := make(chan struct{})
	var readers sync.WaitGroup
	readers.Go(func() { // ends when done is closed
		for {
			select {
			case <-done:
				return
			default:
				idx.Evicted(1)
			}
		}
	})
	for range 200 {
		for k := range Key(300) {
			idx.Admit(h, k)
			idx.Evict(h, k)
		}
	}
	close(done)
	readers.Wait()
	if !idx.Evicted(1) {
		t.Error("Evicted(1) = false, want true")
	}
}
