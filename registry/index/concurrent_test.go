package index

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestIndex_ConcurrentReads tests that a reader sees a key's holders as they were either before or after a concurrent
// change. Meanwhile the writer drops holders, rebuilds tables, freezes the index, and immediately reuses freed set IDs
// and memory.
func TestIndex_ConcurrentReads(t *testing.T) {
	const readers = 3
	writes := 20_000
	if testutil.Long() {
		writes = 120_000
	}
	f := newConcurrentFixture()

	var done atomic.Bool
	var checkedReads atomic.Int64
	var wg sync.WaitGroup
	for seed := range uint64(readers) {
		wg.Go(func() {
			rng := rand.New(rand.NewPCG(seed, 1))
			for !done.Load() {
				checked, err := f.read(rng.IntN(len(f.want)))
				if err != nil {
					t.Error(err)
					return
				}
				if checked {
					checkedReads.Add(1)
				}
			}
		})
	}

	rng := rand.New(rand.NewPCG(7, 7))
	for n := range writes {
		key, holder := rng.IntN(len(f.want)), rng.IntN(len(f.holders))
		f.toggle(key, holder)
		switch {
		case n%1000 == 0:
			f.replaceHolder(holder)
		case n%1500 == 0:
			view, want := f.idx.Freeze(), f.wantEntries()
			wg.Go(func() {
				defer view.Release()
				got := 0
				for shard := range view.Shards() {
					view.Range(shard, func(_ Key, holders []*Holder[int]) { got += len(holders) })
				}
				if got != want {
					t.Errorf("frozen view: got %d entries, want %d", got, want)
				}
			})
		case n%97 == 0:
			f.idx.Sweep(64)
		case n%5 == 0:
			f.idx.rebuild(&f.idx.shards[n/5%2])
		}
	}
	done.Store(true)
	wg.Wait()

	if got, want := checkedReads.Load(), int64(writes/100); got < want {
		t.Errorf("got %d checked reads, want at least %d", got, want)
	}
}

// concurrentFixture is an index with one writer, which publishes the results that readers should expect. The versions
// work like seqlocks: they are odd during a change, and a read is checked only if they stayed the same throughout.
type concurrentFixture struct {
	idx         *Index[int]
	holders     [10]*Holder[int]
	want        [400]expectedHolders // by key
	dropVersion atomic.Uint64        // covers all keys
}

// expectedHolders has a key's holders before and after the current change, as bit masks.
type expectedHolders struct {
	version       atomic.Uint64
	before, after atomic.Uint64
}

func newConcurrentFixture() *concurrentFixture {
	f := &concurrentFixture{idx: New[int](Options{Shards: 2, Memory: &poisoningMemory{region: hugemem.New()}})}
	f.idx.sets.maxRetired = 0 // Free unused sets immediately.
	for i := range f.holders {
		f.holders[i] = f.idx.NewHolder(i)
	}
	return f
}

// toggle admits a key, or evicts it if the holder has it.
func (f *concurrentFixture) toggle(key, holder int) {
	want := &f.want[key]
	next := want.after.Load() ^ 1<<holder
	want.version.Add(1)
	want.after.Store(next)
	if next&(1<<holder) != 0 {
		f.idx.Admit(f.holders[holder], Key(key))
	} else {
		f.idx.Evict(f.holders[holder], Key(key))
	}
	want.before.Store(next)
	want.version.Add(1)
}

// replaceHolder drops a holder, and creates an empty one in its place.
func (f *concurrentFixture) replaceHolder(holder int) {
	f.dropVersion.Add(1)
	f.idx.Drop(f.holders[holder])
	f.holders[holder] = f.idx.NewHolder(holder)
	for key := range f.want {
		remaining := f.want[key].after.Load() &^ (1 << holder)
		f.want[key].before.Store(remaining)
		f.want[key].after.Store(remaining)
	}
	f.dropVersion.Add(1)
}

// wantEntries returns the expected number of (key, holder) pairs.
func (f *concurrentFixture) wantEntries() (n int) {
	for key := range f.want {
		n += bits.OnesCount64(f.want[key].after.Load())
	}
	return n
}

// read compares a key's holders with the expectation, unless that changes during the read.
func (f *concurrentFixture) read(key int) (checked bool, err error) {
	want := &f.want[key]
	dropVersion, keyVersion := f.dropVersion.Load(), want.version.Load()
	before := want.before.Load()
	var got uint64
	for _, h := range f.idx.Holders(Key(key)) {
		if h.Visible() {
			got |= 1 << h.V
		}
	}
	after := want.after.Load() // loaded last, because the writer may publish it during the read
	if dropVersion%2 == 1 || f.dropVersion.Load() != dropVersion || want.version.Load() != keyVersion {
		return false, nil
	}
	if got != before && got != after { // The two are equal between changes.
		return true, fmt.Errorf("key %d: got holders %b, want %b (before) or %b (after)", key, got, before, after)
	}
	return true, nil
}

// TestIndex_ReadsAllocateNothing tests that Holders does not allocate, for misses or for keys with many holders.
func TestIndex_ReadsAllocateNothing(t *testing.T) {
	idx := New[int](Options{})
	list := make([]*Holder[int], 50)
	for i := range list {
		list[i] = idx.NewHolder(i)
	}
	for k := range Key(1000) {
		idx.Put(k, list[:k%50])
	}
	var k Key
	seen := 0
	if n := testing.AllocsPerRun(2000, func() {
		k = (k + 1) % 1100
		for _, h := range idx.Holders(k) {
			if h.Visible() {
				seen++
			}
		}
	}); n != 0 || seen == 0 {
		t.Fatalf("got %v allocations per read and %d holders, want 0 and some", n, seen)
	}
}
