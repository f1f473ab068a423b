package fsm

import (
	"bytes"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// addBenchOps adds 10 000 operations to a batch, as a busy replica would: 8 streams, runs of 250, and one evict for
// three admits.
func addBenchOps(b *Batch, first int, keys []registry.Key) {
	evict := make(registry.Bitmap, 32)
	for i := 0; i < 250; i += 4 {
		evict[i/8] |= 1 << (i % 8)
	}
	for run := range 40 {
		s := streamA
		s.Worker = int64(run % 8)
		b.Ops(registry.Ops{Stream: s, Keys: keys[250*run : 250*run+250], Evict: evict, Numbered: true,
			First: int64(first/8 + run/8*250), At: sampleAt})
	}
}

func reportPerOperation(b *testing.B, n int) {
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(n), "ns/operation")
}

func BenchmarkBatch_Encode10k(b *testing.B) {
	b.ReportAllocs()
	keys := randomKeys(1, 10_000)
	batch := NewBatch(sampleSession)
	var size int
	for b.Loop() {
		batch.Reset()
		addBenchOps(batch, 0, keys)
		size = len(batch.Encode(1, sampleAt))
	}
	reportPerOperation(b, 10_000)
	b.ReportMetric(float64(size)/10_000, "bytes/operation")
}

func BenchmarkDecode10k(b *testing.B) {
	batch := NewBatch(sampleSession)
	addBenchOps(batch, 0, randomKeys(1, 10_000))
	entry := batch.Encode(1, sampleAt)
	b.Run("check", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			if err := Check(entry); err != nil {
				b.Fatal(err)
			}
		}
		reportPerOperation(b, 10_000)
	})
	b.Run("read", func(b *testing.B) { // the FSM's decoding, without the registry
		b.ReportAllocs()
		var d decoder
		for b.Loop() {
			_, value, r := d.read(entry, registry.NewestLevel)
			if r != nil {
				b.Fatal(r)
			}
			_, records := d.openBatch(value.(*codec.Reader))
			for range records {
				d.decodeNext()
			}
		}
		reportPerOperation(b, 10_000)
	})
}

// steadyLoad generates the traffic of 8 workers with full caches, which alternately admit a new key and evict their
// oldest. Every operation changes the index, but its size stays constant.
type steadyLoad struct {
	batch          *Batch
	number         uint64
	newest, oldest [8]int // each stream's range of keys
	sent           [8]int // each stream's next sequence number
}

func steadyKey(stream, i int) registry.Key {
	return scatteredKey(uint64(stream<<40 + i))
}

// entry returns the next 10 000 operations. If filling is set, they are all admits.
func (s *steadyLoad) entry(filling bool) *raft.Log {
	const run = 250
	s.batch.Reset()
	var keys [run]registry.Key
	evict := make(registry.Bitmap, (run+7)/8)
	for n := range 10_000 / run {
		w := n % 8
		for i := range keys {
			if !filling && i%2 == 1 {
				keys[i] = steadyKey(w, s.oldest[w])
				s.oldest[w]++
				evict[i/8] |= 1 << (i % 8)
			} else {
				keys[i] = steadyKey(w, s.newest[w])
				s.newest[w]++
			}
		}
		stream := streamA
		stream.Worker = int64(w)
		s.batch.Ops(registry.Ops{Stream: stream, Keys: keys[:], Evict: evict, Numbered: true, First: int64(s.sent[w]),
			At: sampleAt})
		s.sent[w] += run
	}
	s.number++
	return command(s.number, s.batch.Encode(s.number, sampleAt))
}

// BenchmarkFSM_Apply10k measures entries of 10 000 operations on indexes of two sizes.
func BenchmarkFSM_Apply10k(b *testing.B) {
	for _, tt := range []struct {
		name string
		keys int64
	}{{"500k keys", 500_000}, {"10M keys", 10_000_000}} {
		b.Run(tt.name, func(b *testing.B) {
			b.ReportAllocs()
			f := New(Options{})
			s := steadyLoad{batch: NewBatch(sampleSession), number: 1}
			for w := range int64(8) {
				s.batch.Register(registry.Registration{Instance: workerA.Instance,
					Worker: w, At: sampleAt})
			}
			f.Apply(command(1, s.batch.Encode(1, sampleAt)))
			for range tt.keys / 10_000 {
				f.Apply(s.entry(true))
			}
			var took []time.Duration
			b.ResetTimer()
			for range b.N {
				b.StopTimer()
				log := []*raft.Log{s.entry(false)}
				b.StartTimer()
				start := time.Now()
				f.ApplyBatch(log)
				took = append(took, time.Since(start))
			}
			b.StopTimer()
			reportPerOperation(b, 10_000)
			slices.Sort(took)
			b.ReportMetric(float64(took[len(took)/2].Nanoseconds())/10_000, "median-ns/operation")
			if t := f.Registry().Totals(); f.failure != nil || t.Keys != tt.keys || t.Gaps != 0 {
				b.Fatalf("got failure %v, %d keys and %d gaps, want nil, %d and 0", f.failure, t.Keys, t.Gaps, tt.keys)
			}
			evicted := f.Registry().Holders(steadyKey(0, s.oldest[0]-1))
			admitted := f.Registry().Holders(steadyKey(0, s.newest[0]-1))
			if len(evicted) != 0 || len(admitted) != 1 {
				b.Fatalf("holders of the last evicted and admitted keys = %v and %v, want none and one",
					evicted, admitted)
			}
		})
	}
}

// newMillionKeyFSM returns an FSM with a million keys in 8 streams.
func newMillionKeyFSM(b *testing.B) *FSM {
	b.Helper()
	f := New(Options{})
	batch := NewBatch(sampleSession)
	pool := randomKeys(3, 1_000_000)
	for w := range int64(8) {
		batch.Register(registry.Registration{Instance: workerA.Instance, Worker: w,
			At: sampleAt})
	}
	for i := range 50 {
		s := streamA
		s.Worker = int64(i % 8)
		batch.Ops(registry.Ops{Stream: s, Keys: pool[20_000*i : 20_000*i+20_000], At: sampleAt})
		f.Apply(command(uint64(i)+1, batch.Encode(uint64(i)+1, sampleAt)))
		batch.Reset()
	}
	if f.failure != nil || f.Registry().Totals().Keys != 1_000_000 {
		b.Fatalf("got failure %v and %d keys, want nil and a million", f.failure, f.Registry().Totals().Keys)
	}
	return f
}

func BenchmarkSnapshot_1MKeys(b *testing.B) {
	f := newMillionKeyFSM(b)
	var out sink
	b.Run("take", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			snap, err := f.Snapshot()
			if err != nil {
				b.Fatal(err)
			}
			snap.Release()
		}
	})
	b.Run("persist", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			snap, err := f.Snapshot()
			if err != nil {
				b.Fatal(err)
			}
			out.Reset()
			if err := snap.Persist(&out); err != nil {
				b.Fatal(err)
			}
			snap.Release()
		}
		b.ReportMetric(float64(out.Len())/1e6, "bytes/key")
	})
	b.Run("restore", func(b *testing.B) {
		saved := persist(b, f)
		b.ReportAllocs()
		for b.Loop() {
			if err := New(Options{}).Restore(io.NopCloser(bytes.NewReader(saved))); err != nil {
				b.Fatal(err)
			}
		}
	})
}
