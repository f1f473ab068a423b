package feed

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers"
)

// processorTime is that of all threads, since other programs make this machine busy.
func processorTime(b *testing.B) time.Duration {
	var r unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &r); err != nil {
		b.Fatal(err)
	}
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// talk fills a fleet with prompts of 32 chunks, of which the first 8 are one of 16 beginnings.
func talk(f *fleet, rnd *rand.Rand, prompts int) {
	size := f.hasher.ChunkSize()
	heads := make([][]uint32, 16)
	for i := range prompts {
		ids := make([]uint32, 32*size)
		for j := range ids {
			ids[j] = rnd.Uint32N(128_256)
		}
		from, head := 8, &heads[i%16]
		if *head == nil {
			*head, from = ids[:8*size], 0
		}
		copy(ids, *head)
		f.report(place{server: fmt.Sprint("mp-", i%16), model: "m"}, directory.Store, ids, from)
	}
}

func heap() int64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// BenchmarkHybrid follows 100 000 chunks of a model whose recurrent state is stored with the last chunk of each prompt.
func BenchmarkHybrid(b *testing.B) {
	const prompts = 100_000 / 24
	f := newFleet(b, 256)
	rnd := rand.New(rand.NewPCG(1, 1))
	ids := make([]uint32, 32*256)
	for i := range prompts {
		for j := range ids {
			if i == 0 || j >= 8*256 { // all begin alike
				ids[j] = rnd.Uint32N(128_256)
			}
		}
		server := fmt.Sprint("mp-", i%16)
		if i < 16 {
			f.register(server)
		}
		f.report(place{server: server, model: "m"}, directory.Store, slices.Clone(ids), 0)
		f.report(place{server: server, model: "m", group: 1}, directory.Store, ids, 31)
	}
	for range b.N {
		var told atomic.Int64
		ctx, stop := context.WithCancel(b.Context())
		ended := make(chan error)
		before, began := heap(), processorTime(b)
		go func() { ended <- f.feed().Follow(ctx, func(c []routers.Chunk) { told.Add(int64(len(c))) }) }()
		for told.Load() < prompts*24+8 {
			time.Sleep(time.Millisecond)
		}
		b.ReportMetric(float64((processorTime(b) - began).Milliseconds()), "cpu-ms/100000-chunks")
		b.ReportMetric(float64(heap()-before)/(prompts*24+8), "B/chunk")
		stop()
		if err := <-ended; err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkFollow begins to follow 100 000 chunks, tells them, and then what is new.
func BenchmarkFollow(b *testing.B) {
	const prompts = 100_000 / 24
	f := newFleet(b, 256)
	for i := range 16 {
		f.register(fmt.Sprint("mp-", i))
	}
	rnd := rand.New(rand.NewPCG(1, 1))
	talk(f, rnd, prompts)
	var all, wall, more time.Duration
	for range b.N {
		var told atomic.Int64
		until := func(n int64) {
			for told.Load() < n {
				time.Sleep(100 * time.Microsecond)
			}
		}
		ctx, stop := context.WithCancel(b.Context())
		ended := make(chan error)
		feed := f.feed()
		began, at := processorTime(b), time.Now()
		go func() { ended <- feed.Follow(ctx, func(c []routers.Chunk) { told.Add(int64(len(c))) }) }()
		until(prompts*24 + 16*8)
		now := processorTime(b)
		all, wall = all+now-began, wall+time.Since(at)
		stop()
		if err := <-ended; err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric(float64(wall.Milliseconds())/float64(b.N), "ms/100000-chunks")
	b.ReportMetric(float64(all.Milliseconds())/float64(b.N), "cpu-ms/100000-chunks")

	// One store of 24 chunks after the other, as a conversation goes on.
	before := heap()
	var told atomic.Int64
	ctx, stop := context.WithCancel(b.Context())
	ended := make(chan error)
	go func() { ended <- f.feed().Follow(ctx, func(c []routers.Chunk) { told.Add(int64(len(c))) }) }()
	for told.Load() < prompts*24+16*8 {
		time.Sleep(time.Millisecond)
	}
	b.ReportMetric(float64(heap()-before)/(prompts*24+16*8), "B/chunk")
	measure := func() time.Duration {
		began := processorTime(b)
		for range 100 {
			talk(f, rnd, 17)
			f.Applied()
			time.Sleep(time.Millisecond)
		}
		return processorTime(b) - began
	}
	more = measure()
	stop()
	if err := <-ended; err != nil {
		b.Fatal(err)
	}
	more -= measure()
	b.ReportMetric(float64(more.Nanoseconds())/(100*(17*24+16*8)), "cpu-ns/new-chunk")
}

// BenchmarkApply applies events of chunks without a text, with a follower and without.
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
				go func() { ended <- f.feed().Follow(ctx, func([]routers.Chunk) {}) }()
				defer func() { stop(); <-ended }()
			}
			hashes := make([]byte, 32*keys)
			part := chunks.World(chunks.Family{Model: "m", Width: 32}, 1)[0]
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
				began := cpu()
				f.Apply(&directory.Batch{Holder: place{server: "a"}.holder(), Seq: seq, Type: directory.Store,
					Families: []chunks.Family{part.Family},
					Runs:     []chunks.Run{{Ranks: part.All, Size: 1, Hashes: hashes}}})
				f.Applied()
				spent += cpu() - began
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/event")
			b.ReportMetric(float64(spent)/float64(b.N)/keys, "cpu-ns/event")
		})
	}
}
