package feed

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// BenchmarkInitialScan measures the CPU time and the memory per chunk of a new subscription to 100,000 chunks on
// 16 servers. Prompts have 32 chunks and share the first 8. The hybrid model stores its recurrent state with the
// last chunk of each prompt.
func BenchmarkInitialScan(b *testing.B) {
	const chunkSize, promptChunks, sharedChunks = 256, 32, 8
	const numPrompts = 100_000 / (promptChunks - sharedChunks)
	const numChunks = numPrompts*(promptChunks-sharedChunks) + sharedChunks
	for _, hybrid := range []bool{false, true} {
		b.Run(fmt.Sprintf("hybrid=%t", hybrid), func(b *testing.B) {
			f := newFleet(b, chunkSize)
			f.contents = nil // the reference model is not needed
			rnd := rand.New(rand.NewPCG(1, 1))
			ids := make([]uint32, promptChunks*chunkSize)
			for i := range numPrompts {
				for j := sharedChunks * chunkSize; j < len(ids); j++ {
					ids[j] = rnd.Uint32N(128_256)
				}
				server := fmt.Sprint("mp-", i%16)
				if i < 16 {
					f.register(server)
				}
				f.store(location{server: server, model: "m"}, ids)
				if hybrid {
					f.report(location{server: server, model: "m", group: 1}, directory.Store, ids, promptChunks-1)
				}
			}
			for b.Loop() {
				ctx, cancel := context.WithCancel(b.Context())
				heapBefore, cpuBefore, received := testutil.LiveHeap(), testutil.CPUTime(), 0
				err := f.feed().FollowPlacements(ctx, func(batch []routers.Chunk) {
					received += len(batch)
					if received >= numChunks && ctx.Err() == nil {
						b.ReportMetric(float64(testutil.CPUTime()-cpuBefore)/numChunks, "cpu-ns/chunk")
						b.ReportMetric(float64(testutil.LiveHeap()-heapBefore)/numChunks, "B/chunk")
						cancel()
					}
				})
				cancel()
				if err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// BenchmarkApply measures what a subscriber adds to the cost of applying a cache event without token IDs.
func BenchmarkApply(b *testing.B) {
	const keys = 8192
	for _, followed := range []bool{false, true} {
		b.Run(fmt.Sprintf("followed=%v", followed), func(b *testing.B) {
			f := newFleet(b, 256)
			f.register("a")
			rnd := rand.New(rand.NewPCG(1, 1))
			if followed {
				ctx, stop := context.WithCancel(b.Context())
				ended := make(chan error)
				go func() { ended <- f.feed().FollowPlacements(ctx, func([]routers.Chunk) {}) }()
				defer func() { stop(); <-ended }()
			}
			hashes := make([]byte, 32*keys)
			part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Width: 32}, 1)[0]
			seq, spent := int64(0), int64(0)
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			for b.Loop() {
				b.StopTimer()
				for at := 0; at < len(hashes); at += 8 {
					binary.LittleEndian.PutUint64(hashes[at:], rnd.Uint64())
				}
				seq++
				b.StartTimer()
				start := threadCPUTime()
				f.Apply(&directory.Batch{Holder: location{server: "a"}.holder(), Seq: seq, Type: directory.Store,
					Families: []chunks.Family{part.Family},
					Runs:     []chunks.Run{{Ranks: part.All, Size: 1, Hashes: hashes}}})
				f.NotifyWatcher()
				spent += threadCPUTime() - start
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/event")
			b.ReportMetric(float64(spent)/float64(b.N)/keys, "cpu-ns/event")
		})
	}
}
