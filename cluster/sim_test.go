package cluster

import (
	"cmp"
	"flag"
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

var (
	simSeed   = flag.Uint64("sim.seed", 0, "run each randomized simulation with this seed only")
	simRuns   = flag.Int("sim.runs", 0, "run the long simulations with this many seeds, or a fixed share of them")
	simCycles = flag.Int("sim.cycles", 0, "fault cycles per seed; the default is 10, or 50 in a long run")
)

// defaultSimRuns is the value of -sim.runs in a long run that does not set it.
const defaultSimRuns = 20

// quickOrLong returns long if long tests are enabled or -sim.runs is set, and quick otherwise.
func quickOrLong[T any](quick, long T) T {
	if testutil.Long() || *simRuns > 0 {
		return long
	}
	return quick
}

func faultCycles() int { return cmp.Or(*simCycles, quickOrLong(10, 50)) }

// seeds is the number of seeds of a randomized test. -sim.runs scales the number for long runs.
type seeds struct{ quick, long int }

// forEachSeed runs a scenario in virtual time, in one parallel subtest per seed. To repeat one seed:
//
//	go test ./cluster -run TestSim_PartitionAndHeal -sim.seed 7
func forEachSeed(t *testing.T, count seeds, scenario func(t *testing.T, seed uint64)) {
	long := max(1, count.long*cmp.Or(*simRuns, defaultSimRuns)/defaultSimRuns)
	first, last := uint64(1), uint64(quickOrLong(count.quick, long))
	if *simSeed != 0 {
		first, last = *simSeed, *simSeed
	}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) { scenario(t, seed) })
		})
	}
}

// TestSim_PartitionAndHeal tests state machine safety under random partitions and crashes. After each cycle of faults,
// all replicas have the same state at the same index, and it contains every acknowledged write.
//
//test:tier gate
func TestSim_PartitionAndHeal(t *testing.T) {
	forEachSeed(t, seeds{quick: 2, long: 20}, func(t *testing.T, seed uint64) {
		c := startSim(t, simOptions{
			seed: seed, latency: time.Millisecond, operations: true, wal: seed%2 == 0, checks: true,
		})
		c.load.slowdown = 2
		c.waitLeader()
		cycles := faultCycles()
		for cycle := range cycles {
			c.load.start()
			var faults []string
			for range 1 + c.rand.IntN(2) {
				faults = append(faults, c.injectRandom(simFaults))
				time.Sleep(c.randomDuration(time.Second))
			}
			c.heal()
			time.Sleep(c.randomDuration(300 * time.Millisecond))
			c.load.stop()
			c.waitConverged()
			c.load.verify(c.waitLeader())
			for _, node := range c.nodes() {
				wantEqual(t, "divergences found by "+node.id, node.monitor.Totals().Divergences, 0)
			}
			c.abortIfFailed(cycle, faults...)
		}
		last := c.waitConverged()
		replayed := c.history.replay(last).Registry().Digest()
		wantEqual(t, "digest after replaying the whole log", replayed, c.history.digestAfter(last))

		// Guard against a run that passes because nothing happened.
		stats := c.history.stats()
		t.Logf("%+v", stats)
		wantAtLeast(t, "acknowledged writes", stats.acked, 10*cycles)
		wantAtLeast(t, "linearizable reads", stats.linearizableReads, 5*cycles)
		wantAtLeast(t, "reads with a known staleness", stats.knownStalenessReads, 5*cycles)
		wantAtLeast(t, "bounded reads", stats.boundedReads, cycles)
		wantAtLeast(t, "finished operations", stats.finishedOperations, cycles/3)
		wantAtLeast(t, "terms", stats.terms, cycles/5)
		wantAtLeast(t, "compared digests", stats.digests, 5*cycles)
	})
}
