package simulation

import (
	"flag"
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

var (
	runsFlag   = flag.Int("sim.runs", 0, "number of seeds; the default is 300, or 60 with -short")
	firstFlag  = flag.Uint64("sim.first", 1, "first seed")
	replayFlag = flag.Uint64("sim.replay", 0, "run only this seed, and print its trace")
)

// inBubble runs a function that creates a world. The bubble fails the test if a task outlives its leader's term.
func inBubble(t *testing.T, run func() *world) (w *world) {
	synctest.Test(t, func(*testing.T) {
		w = run()
		w.close()
	})
	return w
}

func TestSeeds(t *testing.T) {
	runsWith, runs := runSeeds(t, 300, 60, runScenario)
	checkCoverage(t, runsWith, runs, minCoverageRuns, expectedCoverage)
}

// seedsPerLapse is the budget of the best-effort invariants: together, they may fail in one of this many seeds.
const seedsPerLapse = 1000

// checkVerdicts prints the failure rates of consecutive seeds. It fails the test on any strict violation, or if the
// best-effort invariants exceed their budget, which is rounded up.
func checkVerdicts(t *testing.T, verdicts []verdict) {
	var violated, lapsed int
	byInvariant := map[string]int{}
	for n, v := range verdicts {
		replay := fmt.Sprintf("make sim-planners TEST=%s REPLAY=%d", t.Name(), *firstFlag+uint64(n))
		if v.violation != "" {
			violated++
			t.Errorf("%s: strict %s", replay, v.violation)
		}
		lapsed += min(len(v.lapses), 1)
		for invariant, message := range v.lapses {
			byInvariant[invariant]++
			fmt.Printf("%s: best-effort %s\n", replay, message)
		}
	}
	runs := len(verdicts)
	budget := (runs + seedsPerLapse - 1) / seedsPerLapse
	printRate := func(name string, failed int) {
		fmt.Printf("  %-48s %4d (%.2f%%)\n", name, failed, 100*float64(failed)/float64(runs))
	}
	fmt.Printf("%s: failures in %d seeds from %d\n", t.Name(), runs, *firstFlag)
	printRate("strict (none allowed)", violated)
	printRate(fmt.Sprintf("best effort (%d allowed)", budget), lapsed)
	for _, invariant := range bestEffort {
		printRate("  "+invariant, byInvariant[invariant])
	}
	if lapsed > budget {
		t.Errorf("best-effort invariants failed in %d of %d seeds, want at most %d", lapsed, runs, budget)
	}
}

// runSeeds runs the seeds that the flags select, and returns in how many runs each thing has happened.
func runSeeds(t *testing.T, defaultRuns, shortRuns int,
	scenario func(seed uint64, tracing bool) *world) (runsWith map[string]int, runs int) {
	runSeed := func(t *testing.T, seed uint64, tracing bool) *world {
		return inBubble(t, func() *world { return scenario(seed, tracing) })
	}
	if *replayFlag != 0 {
		w := runSeed(t, *replayFlag, true)
		fmt.Print(w.trace.String())
		if w.violation != "" {
			t.Error(w.violation)
		}
		for _, message := range w.lapses {
			t.Error("best-effort", message)
		}
		return nil, 0
	}
	runs = *runsFlag
	if runs == 0 {
		runs = defaultRuns
		if !testutil.Long() {
			runs = shortRuns
		}
	}
	// The live heap is tiny, so the default setting would collect garbage far too often.
	defer debug.SetGCPercent(debug.SetGCPercent(1600))

	verdicts := make([]verdict, runs)
	var mu sync.Mutex
	runsWith = map[string]int{}
	t.Run("workers", func(t *testing.T) {
		workers := runtime.GOMAXPROCS(0)
		for worker := range workers {
			t.Run(fmt.Sprint(worker), func(t *testing.T) {
				t.Parallel()
				for n := worker; n < runs; n += workers {
					w := runSeed(t, *firstFlag+uint64(n), false)
					verdicts[n] = w.verdict
					mu.Lock()
					for what, count := range w.counts {
						runsWith[what] += min(count, 1)
					}
					mu.Unlock()
				}
			})
		}
	})
	checkVerdicts(t, verdicts)
	return runsWith, runs
}

func TestSameSeedGivesSameTrace(t *testing.T) { checkReplays(t, runScenario) }

func TestLayouts_SameSeedGivesSameTrace(t *testing.T) { checkReplays(t, runLayoutScenario) }

func checkReplays(t *testing.T, scenario func(seed uint64, tracing bool) *world) {
	runSeed := func(t *testing.T, seed uint64, tracing bool) *world {
		return inBubble(t, func() *world { return scenario(seed, tracing) })
	}
	seeds := max(*runsFlag/10, 20)
	if !testutil.Long() {
		seeds = 2
	}
	for seed := *firstFlag; seed < *firstFlag+uint64(seeds); seed++ {
		first, second := runSeed(t, seed, true), runSeed(t, seed, true)
		lines, again := strings.Split(first.trace.String(), "\n"), strings.Split(second.trace.String(), "\n")
		for i := range min(len(lines), len(again)) {
			if lines[i] != again[i] {
				t.Fatalf("seed %d: line %d of the trace differs:\n%s\n%s", seed, i+1, lines[i], again[i])
			}
		}
		// A failure is found without a trace and replayed with one, so tracing must not change the run either.
		silent := runSeed(t, seed, false)
		_, want := first.cluster.state.Digest()
		if _, got := silent.cluster.state.Digest(); got != want || silent.scheduled != first.scheduled {
			t.Fatalf("seed %d: without a trace, the run has %d events and digest %v, want %d and %v",
				seed, silent.scheduled, got, first.scheduled, want)
		}
	}
}
