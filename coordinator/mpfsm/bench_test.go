package mpfsm

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
)

// stored is a batch with this many new keys.
func stored(rnd *rand.Rand, seq int64, keys, ranks int) directory.Batch {
	hashes := make([]byte, keys/ranks*32)
	for i := range hashes {
		hashes[i] = byte(rnd.Uint32())
	}
	return directory.Batch{
		Instance: "mp-node-1", Incarnation: 1_760_000_000, Tier: chunks.L1, Backend: "dram",
		Seq: seq, Type: directory.Store,
		Families: []chunks.Family{{Model: "meta-llama/Llama-3.1-70B", Ranks: chunks.KVRank(ranks, 0), Width: 32}},
		Runs:     []chunks.Run{{Ranks: uint16(1<<ranks - 1), Size: 1 << 20, Hashes: hashes}},
	}
}

func BenchmarkEvents(b *testing.B) {
	const keys = 8192
	for _, ranks := range []int{1, 8} {
		rnd := rand.New(rand.NewPCG(1, 1))
		batches := []directory.Batch{stored(rnd, 1, keys, ranks)}
		entry := oldEvents(0, batches)
		perKey := func(b *testing.B) {
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/key")
			b.ReportMetric(float64(len(entry))/keys, "B/key")
		}
		b.Run(fmt.Sprintf("encode/%d", ranks), func(b *testing.B) {
			for b.Loop() {
				oldEvents(0, batches)
			}
			perKey(b)
		})
		b.Run(fmt.Sprintf("decode/%d", ranks), func(b *testing.B) {
			for b.Loop() {
				if _, err := decoded(entry); err != nil {
					b.Fatal(err)
				}
			}
			perKey(b)
		})
		b.Run(fmt.Sprintf("apply/%d", ranks), func(b *testing.B) {
			r := newReplica()
			for seq := int64(1); b.Loop(); seq++ {
				b.StopTimer()
				entry := oldEvents(0, []directory.Batch{stored(rnd, seq, keys, ranks)})
				b.StartTimer()
				r.apply(entry)
			}
			perKey(b)
		})
	}
	// Sizes that differ make a run of each chunk.
	rnd := rand.New(rand.NewPCG(1, 1))
	one := stored(rnd, 1, keys, 1)
	all := one.Runs[0]
	one.Runs = nil
	for i := range keys {
		one.Runs = append(one.Runs, chunks.Run{Ranks: 1, Size: int64(1<<20 + i), Hashes: all.Hashes[32*i : 32*i+32]})
	}
	b.Run("encode/sizes", func(b *testing.B) {
		for b.Loop() {
			oldEvents(0, []directory.Batch{one})
		}
		b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/key")
	})
	entry := oldEvents(0, []directory.Batch{one})
	b.Run("decode/sizes", func(b *testing.B) {
		for b.Loop() {
			if _, err := decoded(entry); err != nil {
				b.Fatal(err)
			}
		}
		b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/key")
		b.ReportMetric(float64(len(entry))/keys, "B/key")
	})
}

// BenchmarkCapture has the small tables of a large fleet.
func BenchmarkCapture(b *testing.B) {
	p := Plane{&directory.Directory{}}
	for i := range directory.MaxServers {
		p.Directory.Register(directory.Registration{ID: fmt.Sprint(i), IP: "10.0.0.1", HTTPPort: 1,
			RegistrationID: uint64(i + 1)}, 256)
		p.Directory.Apply(&directory.Batch{Instance: fmt.Sprint(i), Tier: chunks.L1,
			Backend: "dram", Seq: 1, Type: directory.Config, Capacity: 1})
	}
	b.Run("capture", func(b *testing.B) {
		for b.Loop() {
			p.Capture().Release()
		}
	})
	b.Run("digest", func(b *testing.B) {
		for b.Loop() {
			s := p.Capture()
			s.Digest()
			s.Release()
		}
	})
}

// BenchmarkSnapshot has 10 million placements: half of them in L1, half in L2.
func BenchmarkSnapshot(b *testing.B) {
	const placements = 10_000_000
	for _, ranks := range []int{1, 8} {
		options := func() chunks.Options { return chunks.Options{Memory: hugemem.New()} }
		from := Plane{&directory.Directory{Table: options}}
		rnd := rand.New(rand.NewPCG(1, 1))
		for seq := int64(1); seq*2*8192 <= placements; seq++ {
			l1 := stored(rnd, 2*seq-1, 8192, ranks)
			l2 := l1
			l2.Tier, l2.Backend, l2.Seq = chunks.L2, "fs", 2*seq
			from.Directory.Apply(&l1)
			from.Directory.Apply(&l2)
		}
		b.Run(fmt.Sprintf("capture/%d", ranks), func(b *testing.B) {
			for b.Loop() {
				from.Capture().Release()
			}
		})
		b.Run(fmt.Sprintf("digest/%d", ranks), func(b *testing.B) {
			for b.Loop() {
				s := from.Capture()
				s.Digest()
				s.Release()
			}
		})
		var parts [][]byte
		size := 0
		b.Run(fmt.Sprintf("write/%d", ranks), func(b *testing.B) {
			for b.Loop() {
				s := from.Capture()
				parts, size = parts[:0], 0
				for part := range s.Parts() {
					parts, size = append(parts, bytes.Clone(part)), size+len(part)
				}
				s.Release()
			}
			b.ReportMetric(float64(size)/placements, "B/placement")
		})
		b.Run(fmt.Sprintf("load/%d", ranks), func(b *testing.B) {
			for b.Loop() {
				into := Plane{&directory.Directory{Table: options}}
				l := into.Loader()
				for _, part := range parts {
					if err := l.Add(part); err != nil {
						b.Fatal(err)
					}
				}
				_, install, err := l.Finish()
				if err != nil {
					b.Fatal(err)
				}
				install()
			}
		})
	}
}
