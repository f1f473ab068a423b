package cluster

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// BenchmarkSubmit measures the latency of a 64 KiB batch on three replicas that share a disk. The difference between
// the leader and a follower is the cost of forwarding.
func BenchmarkSubmit(b *testing.B) {
	for _, store := range []string{LogStoreBolt, LogStoreWAL} {
		for _, where := range []string{"leader", "follower"} {
			b.Run(store+"/"+where, func(b *testing.B) {
				c := startRealCluster(b, realOptions{tune: func(o *Options) { o.LogStore = store }})
				n := c.waitLeader()
				if where == "follower" {
					n = c.followers()[0]
				}
				keys := make([]registry.Key, 8000)
				for i := range keys {
					keys[i] = registry.Key(i)
				}
				stream := registry.StreamRef{Instance: "vllm-0",
					Location: "LocalCPUBackend"}
				number := uint64(0)
				for b.Loop() {
					number++
					batch := fsm.NewBatch(registry.SessionID{1})
					if number == 1 {
						batch.Register(registry.Registration{WorkerRef: stream.WorkerRef, IP: "10.0.0.1",
							Port: 9000, At: now()})
					}
					batch.Ops(registry.Ops{Stream: stream, Keys: keys, Evict: make(registry.Bitmap, len(keys)/8),
						First: int64(number-1) * int64(len(keys)), Numbered: true, At: now()})
					if _, err := n.Submit(context.Background(), batch.Encode(number, now())); err != nil {
						b.Fatal(err)
					}
				}
			})
		}
	}
}

// BenchmarkReadLinearizable_Follower measures concurrent reads on a follower, which share requests to the leader.
func BenchmarkReadLinearizable_Follower(b *testing.B) {
	for _, readers := range []int{1, 64} {
		b.Run(fmt.Sprintf("%d readers", readers), func(b *testing.B) {
			c := startRealCluster(b, realOptions{})
			leader, follower := c.waitLeader(), c.followers()[0]
			waitFor(b, "ready", follower.Ready)
			before, start := leader.Counters().PeerRequests, time.Now()
			b.ResetTimer() // b.Loop cannot be shared by several goroutines.
			var left atomic.Int64
			left.Store(int64(b.N))
			done := make(chan error, readers)
			for range readers {
				go func() {
					for left.Add(-1) >= 0 {
						if _, err := follower.Read(context.Background(), Read{Consistency: Linearizable}); err != nil {
							done <- err
							return
						}
					}
					done <- nil
				}()
			}
			for range readers {
				if err := <-done; err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(leader.Counters().PeerRequests-before)/time.Since(start).Seconds(), "requests/s")
		})
	}
}

// BenchmarkPropose measures the latency of one proposal on a single node. It takes two fdatasyncs with bolt, and one
// with wal.
func BenchmarkPropose(b *testing.B) {
	for _, store := range []string{LogStoreBolt, LogStoreWAL} {
		for _, kb := range []int{1, 64} {
			b.Run(fmt.Sprintf("%s/%dKB", store, kb), func(b *testing.B) {
				o := testOptions(b, b.TempDir())
				o.LogStore = store
				n := mustOpen(b, o)
				waitFor(b, "ready", n.Ready)
				entry := make([]byte, kb<<10)
				b.SetBytes(int64(len(entry)))
				for b.Loop() {
					if _, err := n.Propose(context.Background(), entry); err != nil {
						b.Fatal(err)
					}
				}
			})
		}
	}
}

// BenchmarkReadLinearizable measures concurrent reads on the leader, which share no-op entries.
func BenchmarkReadLinearizable(b *testing.B) {
	n := mustOpen(b, testOptions(b, b.TempDir()))
	waitFor(b, "ready", n.Ready)
	before := n.Counters().Applied
	start := time.Now()
	b.SetParallelism(32) // times GOMAXPROCS
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			if _, err := n.Read(context.Background(), Read{Consistency: Linearizable}); err != nil {
				b.Error(err)
				return
			}
		}
	})
	b.ReportMetric(float64(n.Counters().Applied-before)/time.Since(start).Seconds(), "entries/s")
}

// BenchmarkReadStale measures the overhead that Read adds to every lookup.
func BenchmarkReadStale(b *testing.B) {
	n := mustOpen(b, testOptions(b, b.TempDir()))
	waitFor(b, "ready", n.Ready)
	for b.Loop() {
		if _, err := n.Read(context.Background(), Read{}); err != nil {
			b.Fatal(err)
		}
	}
}
