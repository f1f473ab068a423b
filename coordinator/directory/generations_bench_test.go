package directory

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// BenchmarkContents applies 100 000 stores of chunks with 256 tokens each, with and without an
// index for fragments, and then reads of them from the older generation, or while there is none.
func BenchmarkContents(b *testing.B) {
	const chunks, size = 100_000, 256
	rnd := rand.New(rand.NewPCG(1, 1))
	var stores, reads []*Batch
	for seq := range int64(chunks / 1000) {
		s := batch(1, 1+seq)
		s.Families[0].Width, s.Runs[0].Hashes = 32, nil
		for range 1000 {
			hash, tokens := make([]byte, 32), make([]uint32, size)
			for i := 0; i < len(hash); i += 8 {
				binary.LittleEndian.PutUint64(hash[i:], rnd.Uint64())
			}
			for i := range tokens {
				tokens[i] = rnd.Uint32N(128_256)
			}
			packed, width := blend.Pack(nil, tokens)
			s.Runs[0].Hashes = append(s.Runs[0].Hashes, hash...)
			s.Contents = append(s.Contents, Content{Hash: hash, Packed: packed, Width: width})
		}
		r := *s
		r.Type, r.Contents, r.Seq = Access, nil, chunks+seq
		stores, reads = append(stores, s), append(reads, &r)
	}
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	for _, index := range []bool{false, true} {
		for _, turn := range []uint64{0, 1} {
			b.Run(fmt.Sprintf("index=%v/generations=%d", index, turn+1), func(b *testing.B) {
				var stored, read, bytes int64
				for range b.N {
					before, d := heap(), &Directory{Blend: index}
					began := b.Elapsed()
					for _, s := range stores {
						d.Apply(s)
					}
					stored += (b.Elapsed() - began).Nanoseconds()
					bytes = heap() - before
					d.Turn(turn)
					began = b.Elapsed()
					for _, r := range reads {
						d.Apply(r)
					}
					read += (b.Elapsed() - began).Nanoseconds()
				}
				b.ReportMetric(float64(stored)/float64(b.N)/chunks, "ns/store")
				b.ReportMetric(float64(read)/float64(b.N)/chunks, "ns/read")
				b.ReportMetric(float64(bytes)/chunks, "B/chunk")
			})
		}
	}
}
