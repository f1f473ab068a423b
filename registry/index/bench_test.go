package index

import (
	"flag"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

const (
	benchKeys = 10_000_000

	// The engines of benchIndex take turns to admit keysPerTurn keys.
	benchEngines = 64
	keysPerTurn  = 256

	// primeStride makes a loop visit the elements of a range in a scattered order.
	primeStride = 7919
)

var inHeap = flag.Bool("heap", false, "allocate the benchmarks' tables on the Go heap")

// benchOptions returns the options that kvctrld uses, unless -heap is set.
func benchOptions() Options {
	if *inHeap {
		return Options{}
	}
	return Options{Memory: hugemem.New()}
}

// benchKey returns a unique key for each i, distributed like a chunk hash.
func benchKey(i int) Key { return mix(uint64(i) + 1) }

// benchIndex returns an index of n keys, and its holders. Each key is held by the holdersPerKey ranks of one engine.
func benchIndex(n, holdersPerKey int) (*Index[int], []*Holder[int]) {
	idx := New[int](benchOptions())
	holders := make([]*Holder[int], benchEngines*holdersPerKey)
	for i := range holders {
		holders[i] = idx.NewHolder(i)
	}
	var keys [keysPerTurn]Key
	for at := 0; at < n; at += keysPerTurn {
		for i := range keys {
			keys[i] = benchKey(at + i)
		}
		engine := at / keysPerTurn % benchEngines
		ranks := holders[engine*holdersPerKey : (engine+1)*holdersPerKey]
		for _, h := range ranks {
			Apply(idx, h, keys[:min(keysPerTurn, n-at)], nil)
		}
	}
	return idx, holders
}

// nthKeyOf returns the nth key that an engine admits in benchIndex.
func nthKeyOf(engine, n int) Key {
	turn := n/keysPerTurn*benchEngines + engine
	return benchKey(turn*keysPerTurn + n%keysPerTurn)
}

// BenchmarkHolders measures random probes of ten million keys:
//
//   - hit-apart: each probe depends on the previous one, and so pays the full memory latency.
//   - hit-beside, miss: the probes are independent and can overlap, like those of one lookup.
//   - floor-apart: dependent reads of a plain array of the same size, which is the lower bound for hit-apart.
func BenchmarkHolders(b *testing.B) {
	idx, _ := benchIndex(benchKeys, 1)
	rng := rand.New(rand.NewPCG(1, 2))
	// The keys to probe. The length is a power of two, so at&(len(order)-1) wraps around without a division.
	order := make([]Key, 1<<20)
	fill := func(from int) { // The index has the keys that are numbered below benchKeys.
		for i := range order {
			order[i] = benchKey(rng.IntN(benchKeys) + from)
		}
	}
	dependent := func(b *testing.B) {
		b.ReportAllocs()
		seen, at := 0, 0
		for b.Loop() {
			seen = len(idx.Holders(order[at&(len(order)-1)]))
			// seen is 1, so the step is always 1. But the CPU cannot know that, and must wait for the probe.
			at += 1 + seen&^1
		}
	}
	independent := func(b *testing.B) {
		b.ReportAllocs()
		seen, at := 0, 0
		for b.Loop() {
			for _, h := range idx.Holders(order[at&(len(order)-1)]) {
				if h.Visible() {
					seen++
				}
			}
			at++
		}
	}
	fill(0)
	b.Run("hit-apart", dependent)
	b.Run("hit-beside", independent)
	b.Run("hit-all-cores", func(b *testing.B) { // Run with -cpu 1,2 to see how reads scale.
		b.RunParallel(func(pb *testing.PB) {
			seen, at := 0, int(rand.Uint32())
			for pb.Next() {
				for _, h := range idx.Holders(order[at&(len(order)-1)]) {
					if h.Visible() {
						seen++
					}
				}
				at++
			}
		})
	})
	fill(2 * benchKeys)
	b.Run("miss", independent)
	b.Run("floor-apart", func(b *testing.B) {
		words := make([]uint64, idx.Bytes()/8)
		for i := range words {
			words[i] = uint64(i) >> 63 // Writing a zero makes the kernel allocate the page.
		}
		sum, at := uint64(0), 0
		for b.Loop() {
			sum += words[scale(order[at&(len(order)-1)]+sum, len(words))]
			at++
		}
	})
}

// BenchmarkApply measures batches of 10 000 operations on ten million keys, with and without an open snapshot. Three in
// four operations admit a new key, and the fourth evicts an old one.
func BenchmarkApply(b *testing.B) {
	for _, mode := range []string{"plain", "frozen"} {
		b.Run(mode, func(b *testing.B) {
			idx, holders := benchIndex(benchKeys, 1)
			const batch = 10_000
			keys, evict := make([]Key, batch), make([]byte, batch/8)
			nextNewKey := benchKeys
			evictedBy := make([]int, len(holders)) // number of keys, by engine
			var took []time.Duration
			var f *Frozen[int]
			b.ReportAllocs()
			b.ResetTimer()
			for n := range b.N {
				b.StopTimer()
				engine := n % len(holders)
				clear(evict)
				for i := range keys {
					if i%4 == 3 {
						keys[i] = nthKeyOf(engine, evictedBy[engine]) // the engine's oldest key
						evictedBy[engine]++
						evict[i/8] |= 1 << (i % 8)
					} else {
						keys[i] = benchKey(nextNewKey)
						nextNewKey++
					}
				}
				if mode == "frozen" && n%50 == 0 {
					if f != nil {
						f.Release()
					}
					f = idx.Freeze()
				}
				b.StartTimer()
				start := time.Now()
				Apply(idx, holders[engine], keys, evict)
				took = append(took, time.Since(start))
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/batch, "ns/operation")
			slices.Sort(took)
			b.ReportMetric(float64(took[len(took)/2].Nanoseconds())/batch, "median-ns/operation")
			b.ReportMetric(float64(took[len(took)*99/100].Microseconds()), "p99-µs/batch")
		})
	}
}

// BenchmarkBytes measures the memory per (key, holder) pair, both as the index reports it and as heap growth, which
// includes the tables only with -heap. BenchmarkRestart in tests/e2e measures a whole process.
func BenchmarkBytes(b *testing.B) {
	for _, tt := range []struct {
		name                string
		keys, holdersPerKey int
		scattered           bool
	}{
		{name: "1-holder", keys: benchKeys, holdersPerKey: 1},
		{name: "3-holders", keys: benchKeys, holdersPerKey: 3},
		{name: "3-of-10000-at-random", keys: 1_000_000, holdersPerKey: 3, scattered: true},
	} {
		b.Run(tt.name, func(b *testing.B) {
			for b.Loop() {
				before := testutil.LiveHeap()
				var idx *Index[int]
				if tt.scattered {
					idx = scatteredIndex(tt.keys, tt.holdersPerKey)
				} else {
					idx, _ = benchIndex(tt.keys, tt.holdersPerKey)
				}
				pairs := float64(tt.keys * tt.holdersPerKey)
				b.ReportMetric(float64(testutil.LiveHeap()-before)/pairs, "heap-B/pair")
				b.ReportMetric(float64(idx.Bytes())/pairs, "B/pair")
				b.ReportMetric(float64(idx.Bytes())/float64(tt.keys), "B/key")
				runtime.KeepAlive(idx)
			}
		})
	}
}

// scatteredIndex returns an index in which almost every key has a different set of holders.
func scatteredIndex(keys, holdersPerKey int) *Index[int] {
	idx := New[int](Options{})
	all := make([]*Holder[int], 10_000)
	for i := range all {
		all[i] = idx.NewHolder(i)
	}
	rng := rand.New(rand.NewPCG(5, 5))
	for k := range keys {
		for range holdersPerKey {
			idx.Admit(all[rng.IntN(len(all))], benchKey(k))
		}
	}
	return idx
}

// BenchmarkDrop measures dropping a holder of a million keys, which blocks the writer, and sweeping its entries, which
// is spread over later log entries.
func BenchmarkDrop(b *testing.B) {
	const n = 1_000_000
	keys := make([]Key, n)
	for i := range keys {
		keys[i] = benchKey(i)
	}
	idx := New[int](Options{})
	var drop, sweep, freeze time.Duration
	slots := 0
	for range b.N {
		h := idx.NewHolder(0)
		Apply(idx, h, keys, nil)
		start := time.Now()
		f := idx.Freeze()
		freeze += time.Since(start)
		f.Release()
		start = time.Now()
		idx.Drop(h)
		drop += time.Since(start)
		start = time.Now()
		for idx.DeadEntries() > 0 {
			idx.Sweep(1024)
			slots += 1024
		}
		sweep += time.Since(start)
	}
	b.ReportMetric(float64(drop.Nanoseconds())/float64(b.N), "ns/drop")
	b.ReportMetric(float64(freeze.Nanoseconds())/float64(b.N), "ns/freeze")
	b.ReportMetric(float64(sweep.Nanoseconds())/float64(slots), "ns/swept-slot")
}

// BenchmarkWideSet measures admits and evicts of a key with 16 000 holders. Each change copies the set.
func BenchmarkWideSet(b *testing.B) {
	idx := New[int](Options{})
	all := make([]*Holder[int], 16_000)
	for i := range all {
		all[i] = idx.NewHolder(i)
		idx.Admit(all[i], 1)
	}
	b.ReportAllocs()
	for n := 0; b.Loop(); n++ {
		h := all[n/2*primeStride%len(all)] // Each holder evicts the key, and then admits it again.
		if n%2 == 0 {
			idx.Evict(h, 1)
		} else {
			idx.Admit(h, 1)
		}
	}
}

// BenchmarkScattered measures the worst case for interning: adding and removing a third holder on keys that all have
// different sets.
func BenchmarkScattered(b *testing.B) {
	idx := scatteredIndex(1_000_000, 2)
	h := idx.NewHolder(-1)
	b.ReportAllocs()
	b.ResetTimer()
	for n := 0; b.Loop(); n++ {
		k := benchKey(n / 2 * primeStride % 1_000_000) // Each key is admitted, and then evicted again.
		if n%2 == 0 {
			idx.Admit(h, k)
		} else {
			idx.Evict(h, k)
		}
	}
}
