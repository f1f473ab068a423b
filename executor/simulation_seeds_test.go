package executor

import (
	"flag"
	"fmt"
	"maps"
	"math"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
)

const (
	// fixedSeeds is the number of seeds that every run of the tests uses. They may violate nothing.
	fixedSeeds = 300
	// seedsPerMiss is the size of each budget in budgetOf: one miss in this many of the other seeds, rounded up.
	seedsPerMiss = 1000
)

var (
	runsFlag   = flag.Int("sim.runs", fixedSeeds, "number of seeds")
	firstFlag  = flag.Uint64("sim.first", 1, "first seed")
	replayFlag = flag.Uint64("sim.replay", 0, "run only this seed, and print its trace")
)

func runSeed(t *testing.T, seed uint64) (s *simulation) {
	synctest.Test(t, func(t *testing.T) { s = simulate(t, seed) })
	return s
}

//test:tier gate
func TestSimulation_Seeds(t *testing.T) {
	if *replayFlag != 0 {
		s := runSeed(t, *replayFlag)
		fmt.Print(s.formatTrace())
		for _, v := range s.judge().violations {
			t.Error(v)
		}
		return
	}
	// The live heap is tiny, so the default setting would collect garbage far too often.
	defer debug.SetGCPercent(debug.SetGCPercent(1600))
	var mu sync.Mutex
	seedsWith := map[string]int{}
	t.Run("workers", func(t *testing.T) {
		workers := runtime.GOMAXPROCS(0)
		for worker := range workers {
			t.Run(fmt.Sprint(worker), func(t *testing.T) {
				t.Parallel()
				for n := worker; n < *runsFlag; n += workers {
					seed := *firstFlag + uint64(n)
					o := runSeed(t, seed).judge()
					for _, v := range o.violations {
						t.Logf("make sim-commands REPLAY=%d: %s", seed, v)
						if budget, ok := budgetOf[v.rule]; ok && seed > fixedSeeds {
							o.seen["budget: "+budget] = true
						} else {
							t.Fail()
						}
					}
					mu.Lock()
					for what := range o.seen {
						seedsWith[what]++
					}
					mu.Unlock()
				}
			})
		}
	})
	t.Logf("of %d seeds from %d:", *runsFlag, *firstFlag)
	for _, what := range slices.Sorted(maps.Keys(seedsWith)) {
		t.Logf("%6d %s", seedsWith[what], what)
	}
	allowed := (*runsFlag + seedsPerMiss - 1) / seedsPerMiss
	for _, budget := range slices.Compact(slices.Sorted(maps.Values(budgetOf))) {
		if got := seedsWith["budget: "+budget]; got > allowed {
			t.Errorf("got %d seeds that need the budget %q, want at most %d", got, budget, allowed)
		}
	}
	for e, ceiling := range ceilings {
		expected := ceiling * float64(*runsFlag) / 1000
		limit := int(expected + 2*math.Sqrt(expected) + 1) // A short run needs a margin for chance.
		if got := seedsWith["exception: "+string(e)]; got > limit {
			t.Errorf("got %d seeds with the exception %q, want at most %d", got, e, limit)
		}
	}
	for _, what := range expectedCoverage {
		if seedsWith[what] == 0 && *runsFlag >= fixedSeeds {
			t.Errorf("got no seed with %q, want some", what)
		}
	}
}
