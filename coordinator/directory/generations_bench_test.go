package directory

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// randomStoresAndReads returns batches that store numChunks random chunks with their token IDs, and batches that read
// the same chunks.
func randomStoresAndReads(numChunks int64) (stores, reads []*Batch) {
	const chunksPerBatch, tokensPerChunk, hashBytes, vocabularySize = 1000, 256, 32, 128_256
	rnd := rand.New(rand.NewPCG(1, 1))
	for i := range numChunks / chunksPerBatch {
		store := process(1).batch(1 + i)
		store.Families[0].Width = hashBytes
		store.Runs[0].Hashes = nil
		for range chunksPerBatch {
			hash := make([]byte, 0, hashBytes)
			for len(hash) < hashBytes {
				hash = binary.LittleEndian.AppendUint64(hash, rnd.Uint64())
			}
			tokens := make([]uint32, tokensPerChunk)
			for j := range tokens {
				tokens[j] = rnd.Uint32N(vocabularySize)
			}
			packed, width := PackTokens(nil, tokens)
			store.Runs[0].Hashes = append(store.Runs[0].Hashes, hash...)
			store.Contents = append(store.Contents, ChunkTokens{Hash: hash, Packed: packed, Width: width})
		}
		read := *store
		read.Type = Access
		read.Contents = nil
		read.Seq = numChunks + i
		stores = append(stores, store)
		reads = append(reads, &read)
	}
	return stores, reads
}

// BenchmarkGenerations stores 100,000 chunks with their token IDs, and then reads them. It runs with and without the
// CacheBlend index. With two generations, each read promotes its chunk from the previous generation.
func BenchmarkGenerations(b *testing.B) {
	const numChunks = 100_000
	stores, reads := randomStoresAndReads(numChunks)
	for _, blendIndex := range []bool{false, true} {
		for _, generations := range []uint64{1, 2} {
			b.Run(fmt.Sprintf("index=%v/generations=%d", blendIndex, generations), func(b *testing.B) {
				applyAll := func(d *Directory, batches []*Batch) (nanos int64) {
					start := b.Elapsed()
					for _, batch := range batches {
						d.Apply(batch)
					}
					return (b.Elapsed() - start).Nanoseconds()
				}
				var storeNanos, readNanos, heapBytes int64
				for range b.N {
					heapBefore := testutil.LiveHeap()
					d := &Directory{Blend: blendIndex}
					storeNanos += applyAll(d, stores)
					heapBytes = testutil.LiveHeap() - heapBefore
					d.RotateGenerations(generations - 1)
					readNanos += applyAll(d, reads)
				}
				b.ReportMetric(float64(storeNanos)/float64(b.N)/numChunks, "ns/store")
				b.ReportMetric(float64(readNanos)/float64(b.N)/numChunks, "ns/read")
				b.ReportMetric(float64(heapBytes)/numChunks, "B/chunk")
			})
		}
	}
}
