package servers

import (
	"context"
	"fmt"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// evictorWithLocalDisks returns an evictor for a fleet in which each server has two chunks on a local disk.
func evictorWithLocalDisks(servers int) *evictor {
	d := &directory.Directory{}
	for i := range servers {
		id := fmt.Sprint("mp-", i)
		d.Register(directory.Registration{ID: id, IP: "10.0.0.1", HTTPPort: 1, Lease: uint64(i + 1)}, 0)
		d.Apply(&directory.Batch{
			Holder: chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, Seq: 1,
			Type:     directory.Store,
			Families: []chunks.Family{{Model: "m", Ranks: 1<<24 | 1<<8, Width: 8}},
			Runs:     []chunks.Run{{Ranks: 1, Size: 100, Hashes: fmt.Appendf(nil, "%08d%08d", i, servers+i)}},
		})
	}
	c := NewCommander(Options{Directory: d, Client: NewClient("", nil), Eviction: Eviction{Ratio: 0.2, Watermark: 1}})
	return c.newEvictor()
}

// processorTime returns the CPU time of this process, which does not depend on the machine's load.
func processorTime(t testing.TB) time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		t.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkEvictionPass measures one pass over 10,000 servers, and the longest delay that it causes for a
// registration. The CPU time includes closing the round, but not the requests.
func BenchmarkEvictionPass(b *testing.B) {
	for name, quota := range map[string]int64{"none": directory.NoQuota, "kept": 1 << 40, "exceeded": 1000} {
		b.Run("quota="+name, func(b *testing.B) {
			e := evictorWithLocalDisks(directory.MaxServers)
			d := e.directory.(*directory.Directory)
			d.SetDefaultQuota(quota)
			ctx, stop := context.WithCancel(b.Context())
			longest := make(chan time.Duration)
			go func() { // ends with ctx
				var peak time.Duration
				for i := uint64(1); ctx.Err() == nil; i++ {
					began := time.Now()
					d.Register(directory.Registration{ID: "mp-1", Lease: directory.MaxServers + i}, 0)
					d.Server("mp-2")
					peak = max(peak, time.Since(began))
					time.Sleep(100 * time.Microsecond)
				}
				longest <- peak
			}()
			before := processorTime(b)
			for b.Loop() {
				round := e.planRound(ctx, time.Now())
				if round.victimCount == 0 {
					continue
				}
				b.StopTimer()
				for _, r := range round.allRequests() {
					r.succeeded = true
					r.awaitingReport = r.victims // With sentAtClock 0, all of them count as stored again.
				}
				close(round.sent)
				if !e.closeIfComplete(ctx, round, time.Now()) || len(e.poolHistories) > 0 {
					b.Fatalf("got %d pools in backoff, want a complete round and none", len(e.poolHistories))
				}
				b.StartTimer()
			}
			b.ReportMetric((processorTime(b)-before).Seconds()*1000/float64(b.N), "cpu-ms/op")
			stop()
			b.ReportMetric(float64((<-longest).Microseconds())/1000, "ms/heartbeat")
		})
	}
}

func TestEvict_PlanningIsNotQuadraticInFleetSize(t *testing.T) {
	e := evictorWithLocalDisks(3000)
	for name, quota := range map[string]int64{"none": directory.NoQuota, "kept": 1 << 40, "exceeded": 1000} {
		e.directory.(*directory.Directory).SetDefaultQuota(quota)
		began := processorTime(t)
		if round := e.planRound(t.Context(), time.Now()); len(round.requests) > 0 != (name == "exceeded") {
			t.Errorf("quota %s: got requests for %d servers, want some only if exceeded", name, len(round.requests))
		}
		if took := processorTime(t) - began; took > time.Second { // A few milliseconds are normal.
			t.Errorf("quota %s: got %v of CPU time, want at peak 1s", name, took)
		}
	}
}
