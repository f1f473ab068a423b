package evict

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// plannerWithLocalDisks returns a planner for a fleet in which each server has two chunks of 100 bytes on a local disk.
func plannerWithLocalDisks(servers int) *planner {
	d := &directory.Directory{}
	for i := range servers {
		id := fmt.Sprint("mp-", i)
		d.Register(directory.Registration{ID: id, IP: "10.0.0.1", HTTPPort: 1, RegistrationID: uint64(i + 1)}, 0)
		d.Apply(&directory.Batch{
			Instance: id, Incarnation: 1, Tier: chunks.L2, Backend: "fs", Seq: 1,
			Type:     directory.Store,
			Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}},
			Runs:     []chunks.Run{{Ranks: 1, Size: 100, Hashes: fmt.Appendf(nil, "%08d%08d", i, servers+i)}},
		})
	}
	return New(Env{
		Directory: d, Logger: hclog.NewNullLogger(), Ratio: 0.2, Watermark: 1,
		ClusterTime: func(now time.Time) (time.Time, bool) { return now, true },
		OnReport:    func([]l2policy.PoolReport) {},
	}).(*planner)
}

// BenchmarkEvictionPass measures one pass over 10,000 servers, and the longest delay that it causes for a
// registration. The CPU time includes closing the round, but not the requests.
func BenchmarkEvictionPass(b *testing.B) {
	for name, quota := range map[string]int64{"none": directory.NoQuota, "kept": 1 << 40, "exceeded": 1000} {
		b.Run("quota="+name, func(b *testing.B) {
			e := plannerWithLocalDisks(directory.MaxServers)
			d := e.Directory
			d.SetDefaultQuota(quota)
			ctx, stop := context.WithCancel(b.Context())
			longest := make(chan time.Duration)
			go func() { // ends with ctx
				var peak time.Duration
				for i := uint64(1); ctx.Err() == nil; i++ {
					began := time.Now()
					d.Register(directory.Registration{ID: "mp-1", RegistrationID: directory.MaxServers + i}, 0)
					d.Server("mp-2")
					peak = max(peak, time.Since(began))
					time.Sleep(100 * time.Microsecond)
				}
				longest <- peak
			}()
			before := testutil.CPUTime()
			for b.Loop() {
				e.queues = queues{}
				rounds := e.planRounds(true)
				if len(rounds) == 0 {
					continue
				}
				b.StopTimer()
				round := rounds[0]
				round.operation()
				e.release(round)
				for _, r := range round.allRequests() {
					r.succeeded = true
					// With sentAtClock 0, all victims count as stored again.
					r.victims, r.unreported = r.selected, slices.Clone(r.selected)
				}
				if round.awaitsReports(time.Now()) || e.recordOutcome(round) != nil || len(e.histories) > 0 {
					b.Fatalf("got %d pools with a history, want a complete round and none", len(e.histories))
				}
				b.StartTimer()
			}
			b.ReportMetric((testutil.CPUTime()-before).Seconds()*1000/float64(b.N), "cpu-ms/op")
			stop()
			b.ReportMetric(float64((<-longest).Microseconds())/1000, "ms/heartbeat")
		})
	}
}

// timePerServer returns the CPU time for which a planner works on one server in a pass. It measures only the calling
// thread, which must be locked, so neither other processes nor the garbage collector's threads count.
func timePerServer(t *testing.T, p *planner, servers int, wantRound bool) time.Duration {
	threadTime := func() time.Duration {
		var now unix.Timespec
		if err := unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &now); err != nil {
			t.Fatal(err)
		}
		return time.Duration(now.Nano())
	}
	passes := directory.MaxServers / servers // Each measurement covers the same number of servers.
	began := threadTime()
	for range passes {
		p.queues = queues{}
		rounds := p.planRounds(true)
		if hasRound := len(rounds) > 0; hasRound != wantRound {
			t.Fatalf("got %d rounds, want one: %t", len(rounds), wantRound)
		}
		for _, r := range rounds {
			p.release(r)
		}
	}
	return (threadTime() - began) / time.Duration(passes*servers)
}

// With 40 times as many servers, a quadratic step takes 40 times as long per server. Sorting and processor caches
// account for a small factor. Interference can only add time, so the test compares the best of several attempts.
func TestEvict_PlanningIsNotQuadraticInFleetSize(t *testing.T) {
	const few, many, maxFactor, attempts = directory.MaxServers / 40, directory.MaxServers, 4, 10
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	small, large := plannerWithLocalDisks(few), plannerWithLocalDisks(many)
	for name, tt := range map[string]struct {
		quota, limit int64
		evicts       bool
	}{
		"quota and limit kept": {quota: 1 << 40, limit: 1 << 40},
		"quota exceeded":       {quota: 1000, limit: 1 << 40, evicts: true},
		"limit exceeded":       {quota: directory.NoQuota, limit: 150, evicts: true},
	} {
		for _, p := range []*planner{small, large} {
			p.Step(time.Now(), plan.Done{}) // This only sets its clock.
			p.Directory.SetDefaultQuota(tt.quota)
			p.Policy.Limits = map[string]int64{l2policy.AnyAdapter: tt.limit}
		}
		inSmall, inLarge := time.Hour, time.Hour
		for attempt := range attempts {
			inSmall = min(inSmall, timePerServer(t, small, few, tt.evicts))
			inLarge = min(inLarge, timePerServer(t, large, many, tt.evicts))
			if attempt > 0 && inLarge <= maxFactor*inSmall { // The first attempt warms up.
				break
			}
		}
		t.Logf("%s: %v per server with %d servers, and %v with %d", name, inSmall, few, inLarge, many)
		if inLarge > maxFactor*inSmall {
			t.Errorf("%s: the time per server grows by more than a factor of %d", name, maxFactor)
		}
	}
}
