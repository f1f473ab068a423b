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

// inBubble runs a function that creates a world.
func inBubble(t *testing.T, run func() *world) (w *world) {
	synctest.Test(t, func(*testing.T) { w = run() })
	return w
}

func TestSeeds(t *testing.T) {
	runsWith, runs := runSeeds(t, "sim-planners", 300, 60, runScenario)
	checkCoverage(t, runsWith, runs, minCoverageRuns, expectedCoverage)
}

// These seeds have found bugs that about one seed in 10,000 reaches.
func TestSeeds_FixedBugs(t *testing.T) {
	for seed, bug := range map[uint64]string{
		1803916: "a drain relied on a disk after a silence had outlasted its server's backlog",
		1804225: "a move deleted from its source although its target had stopped responding",
		1907241: "a drain counted keys of unknown size as 0 bytes",
		2004564: "a drain concluded from a scan that a hanging delete had made 30 s old",
		2100778: "a drain trusted an index that had been repaired during a backlog",
		2406811: "a move relied on a temporary copy after a backlog had begun at its target",
	} {
		if w := inBubble(t, func() *world { return runScenario(seed, false) }); w.violation != "" {
			t.Errorf("seed %d, in which %s: %s", seed, bug, w.violation)
		}
	}
}

// runSeeds runs the seeds that the flags select, and returns in how many runs each thing has happened. target is the
// make target that replays a seed.
func runSeeds(t *testing.T, target string, defaultRuns, shortRuns int,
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

	var mu sync.Mutex
	runsWith = map[string]int{}
	t.Run("workers", func(t *testing.T) {
		workers := runtime.GOMAXPROCS(0)
		for worker := range workers {
			t.Run(fmt.Sprint(worker), func(t *testing.T) {
				t.Parallel()
				for n := worker; n < runs; n += workers {
					seed := *firstFlag + uint64(n)
					w := runSeed(t, seed, false)
					if w.violation != "" {
						t.Errorf("seed %d: %s\nreplay it with make %s REPLAY=%d", seed, w.violation, target, seed)
					}
					mu.Lock()
					for what, count := range w.counts {
						runsWith[what] += min(count, 1)
					}
					mu.Unlock()
				}
			})
		}
	})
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
		seeds = 6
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
