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

// ownDisks returns the eviction of a fleet in which each server has some chunks in an L2 of its own.
func ownDisks(servers int) *evictor {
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
	return newEvictor(c)
}

// processorTime is what this process has used, which does not depend on what else runs.
func processorTime(t testing.TB) time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		t.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkLook is a look at the quotas of 10 000 servers, and the longest that a heartbeat waits
// behind it, while servers register. The processor time is for all but the requests: also for what
// the servers report.
func BenchmarkLook(b *testing.B) {
	for name, quota := range map[string]int64{"none": directory.None, "kept": 1 << 40, "exceeded": 1000} {
		b.Run("quota="+name, func(b *testing.B) {
			e := ownDisks(directory.MaxServers)
			d := e.opts.Directory
			d.SetDefaultQuota(quota)
			ctx, stop := context.WithCancel(b.Context())
			longest := make(chan time.Duration)
			go func() { // ends with ctx
				var most time.Duration
				for i := uint64(1); ctx.Err() == nil; i++ {
					began := time.Now()
					d.Register(directory.Registration{ID: "mp-1", Lease: directory.MaxServers + i}, 0)
					d.Server("mp-2")
					most = max(most, time.Since(began))
					time.Sleep(100 * time.Microsecond)
				}
				longest <- most
			}()
			before := processorTime(b)
			for b.Loop() {
				p := e.plan(ctx, time.Now())
				if p.copies == 0 {
					continue
				}
				b.StopTimer()
				for _, r := range p.all() {
					r.done, r.due = true, r.copies // and all was stored again, since the clock was 0
				}
				close(p.sent)
				if !e.ended(ctx, p, time.Now()) || len(e.troubles) > 0 {
					b.Fatalf("%d shares are left alone", len(e.troubles))
				}
				b.StartTimer()
			}
			b.ReportMetric((processorTime(b)-before).Seconds()*1000/float64(b.N), "cpu-ms/op")
			stop()
			b.ReportMetric(float64((<-longest).Microseconds())/1000, "ms/heartbeat")
		})
	}
}

// TestLook_LargeFleet: what a look costs does not grow with the square of the fleet.
func TestLook_LargeFleet(t *testing.T) {
	e := ownDisks(3000)
	for name, quota := range map[string]int64{"none": directory.None, "kept": 1 << 40, "exceeded": 1000} {
		e.opts.Directory.SetDefaultQuota(quota)
		began := processorTime(t)
		if p := e.plan(t.Context(), time.Now()); len(p.requests) > 0 != (name == "exceeded") {
			t.Errorf("quota %s: %d servers are asked", name, len(p.requests))
		}
		if took := processorTime(t) - began; took > time.Second { // it is some milliseconds
			t.Errorf("quota %s: took %v", name, took)
		}
	}
}
