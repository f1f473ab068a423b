//go:build !nosim

package cluster_test

import (
	"context"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// TestSim_Jobs runs random moves, drains, warm-ups, pins, leases and releases through the coordinator's HTTP API,
// against MP servers that behave like LMCache's (internal/sim/simserver). Meanwhile reports are lost, requests hold
// temporary copies, servers and replicas restart, leaders change, and backups are restored.
//
// The invariants are checked against the servers' true contents and against what clients were told:
//   - No job deletes the last copy of a chunk (sim_jobs_oracle_test.go).
//   - No acknowledged pin is missing or evicted, and no release affects another pin (sim_jobs_pins_test.go).
//   - A job keeps its ID, its progress never goes backwards, and it ends (sim_jobs_operator_test.go).
//   - A backup that is restored on a spare machine sends nothing to the servers (sim_jobs_pins_test.go).
//
// This is the integration test of the production wiring on real Raft. The decisions of the planners are tested far more
// densely, and reproducibly, in coordinator/simulation.
//
// A seed fixes the fleet and the random choices, but not the scheduling of goroutines. A failure therefore prints the
// trace of its run.
//
//	go test -run TestSim_Jobs ./cluster -sim.runs 500
//	go test -run TestSim_Jobs ./cluster -sim.seed 7 -count 20
//
//test:tier nightly
func TestSim_Jobs(t *testing.T) {
	// The live heap is small, so the default setting would collect garbage far too often.
	gcPercent := debug.SetGCPercent(800)
	t.Cleanup(func() { debug.SetGCPercent(gcPercent) })
	var total jobCounters
	t.Cleanup(func() { checkJobCoverage(t, &total) })
	cluster.RunSimSeeds(t, minCoverageRuns, func(t *testing.T, seed uint64) {
		s := newJobScenario(t, seed)
		s.run()
		total.addRun(&s.counters)
	})
}

// faultPhase is how long faults are injected and new jobs are started.
const faultPhase = 36 * time.Second

// jobScenario is one run of TestSim_Jobs.
type jobScenario struct {
	t        *testing.T
	seed     uint64
	start    time.Time
	rand     *rand.Rand // safe for concurrent use
	cluster  cluster.SimCluster
	replicas *replicaSet
	fleet    *jobFleet
	oracle   *cacheOracle
	operator *jobOperator
	pins     *pinClient
	counters jobCounters

	traceMu sync.Mutex
	trace   []string
}

func newJobScenario(t *testing.T, seed uint64) *jobScenario {
	s := &jobScenario{t: t, seed: seed, start: time.Now()}
	s.rand = rand.New(&lockedSource{source: rand.NewPCG(seed, 600)})
	s.replicas = &replicaSet{s: s, processes: map[string]*replicaProcess{}}
	s.fleet = newJobFleet(s)
	s.replicas.servers = s.fleet
	s.oracle = newCacheOracle(s)
	s.operator = &jobOperator{s: s}
	s.pins = &pinClient{s: s}
	s.cluster = cluster.StartSimCluster(t, seed, s.replicas.startProcess)
	return s
}

func (s *jobScenario) run() {
	// Engines and the oracle run to the end. The operator, the pin client and the faults stop earlier.
	background, stopBackground := context.WithCancel(context.Background())
	var backgroundTasks sync.WaitGroup
	defer func() {
		stopBackground()
		backgroundTasks.Wait()
		s.fleet.stop()
		if s.t.Failed() {
			s.t.Logf("trace of seed %d:\n%s", s.seed, strings.Join(s.trace, "\n"))
		}
	}()
	s.fleet.start()
	backgroundTasks.Go(func() { s.repeat(background, sampleInterval, sampleInterval, s.oracle.sampleAll) })
	time.Sleep(3 * time.Second) // the servers report their first prompts

	active, cancel := context.WithTimeout(background, faultPhase)
	defer cancel()
	var actors sync.WaitGroup
	actors.Go(func() { s.repeat(active, 300*time.Millisecond, 2*time.Second, s.fleet.serveRequest) })
	actors.Go(func() { s.repeat(active, 3*time.Second, 12*time.Second, s.fleet.injectFault) })
	actors.Go(func() { s.repeat(active, time.Second, 5*time.Second, s.operator.startJob) })
	actors.Go(func() { s.pins.run(active) })
	s.repeat(active, 2*time.Second, 12*time.Second, s.injectClusterFault)
	actors.Wait()

	s.pins.releaseAll()
	s.operator.jobs.Wait()
	s.fleet.tasks.Wait()
	s.checkL1Repair()
	s.cluster.Settle()
}

// checkL1Repair checks that the leader repairs an index after a lost report. The report empties L1, so the repair need
// not wait for a turnover.
func (s *jobScenario) checkL1Repair() {
	slot := s.fleet.slots[0]
	server := s.fleet.server(slot)
	server.LoseReports(true)
	server.Store(s.fleet.newPrompt().tokens)
	s.emptyL1(slot)
	server.Report(context.Background())
	server.LoseReports(false)
	server.Store(s.fleet.newPrompt().tokens)
	server.Report(context.Background())
	for deadline := time.Now().Add(2 * time.Minute); !s.t.Failed(); {
		time.Sleep(time.Second)
		if leader := s.replicas.leader(); leader != nil {
			stream, _ := leader.Directory.StreamState(slot.id)
			if !stream.Gap && leader.Directory.Chunks().L1Keys(slot.id) == int64(server.Stats().L1) {
				return
			}
		}
		if time.Now().After(deadline) {
			s.violation("an index is repaired", "the index of %s is still incomplete", slot.id)
		}
	}
}

// emptyL1 evicts everything from a server's L1. It waits for any read locks to end.
func (s *jobScenario) emptyL1(slot *serverSlot) {
	server := s.fleet.server(slot)
	for deadline := time.Now().Add(15 * time.Minute); !s.t.Failed(); time.Sleep(time.Second) {
		for _, p := range s.fleet.knownPrompts() {
			server.Engine(p.model).Evict(p.tokens)
		}
		left := server.Stats().L1
		if left == 0 {
			return
		}
		if time.Now().After(deadline) {
			s.violation("locks expire", "%s cannot evict %d objects", slot.id, left)
		}
	}
}

func (s *jobScenario) injectClusterFault() {
	s.tracef("cluster fault: %s", s.cluster.InjectFault())
	time.Sleep(s.duration(100*time.Millisecond, 3*time.Second))
	s.cluster.Heal()
	s.tracef("cluster healed")
}

// repeat calls step at random intervals until ctx ends or the test has failed.
func (s *jobScenario) repeat(ctx context.Context, minPause, maxPause time.Duration, step func()) {
	for backoff.Sleep(ctx, s.duration(minPause, maxPause)) && !s.t.Failed() {
		step()
	}
}

// duration returns a random duration in a closed range.
func (s *jobScenario) duration(low, high time.Duration) time.Duration {
	return low + time.Duration(s.rand.Int64N(int64(high-low)+1))
}

func (s *jobScenario) oneIn(n int) bool { return s.rand.IntN(n) == 0 }

func (s *jobScenario) tracef(format string, args ...any) {
	line := fmt.Sprintf("%8.3fs %s", time.Since(s.start).Seconds(), fmt.Sprintf(format, args...))
	s.traceMu.Lock()
	defer s.traceMu.Unlock()
	s.trace = append(s.trace, line)
}

// violation fails the test and marks the place in the trace.
func (s *jobScenario) violation(invariant, format string, args ...any) {
	message := fmt.Sprintf("VIOLATION of %q: %s", invariant, fmt.Sprintf(format, args...))
	s.tracef("%s", message)
	s.cluster.Failf("%s", message)
}

// lockedSource makes a random source safe for concurrent use.
type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (l *lockedSource) Uint64() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.source.Uint64()
}

// jobCounters counts what has happened, by name.
type jobCounters struct {
	mu     sync.Mutex
	counts map[string]int
	runs   int
	inRuns map[string]int // name -> number of runs in which it happened
}

func (c *jobCounters) add(name string, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.counts == nil {
		c.counts = map[string]int{}
	}
	c.counts[name] += n
}

// addRun adds the counters of a run that has ended.
func (c *jobCounters) addRun(run *jobCounters) {
	for name, n := range run.counts {
		c.add(name, n)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inRuns == nil {
		c.inRuns = map[string]int{}
	}
	c.runs++
	for name, n := range run.counts {
		if n > 0 {
			c.inRuns[name]++
		}
	}
}

// expectedCoverage is the share of runs in which each thing happens, rounded down. Without
// such a check, a coordinator that fails every job would satisfy all invariants.
var expectedCoverage = map[string]float64{
	"move completed":                         0.8,
	"chunks deleted by jobs":                 0.8,
	"drain done":                             0.8,
	"drains that copied chunks":              0.7,
	"warm-ups that copied chunks":            0.7,
	"jobs that succeeded under a new leader": 0.75,
	"pins acknowledged":                      0.95,
	"pins released":                          0.95,
	"chunks evicted by the quota":            0.9,
	"temporary copies":                       0.95,
	"lost cache events":                      0.8,
	"server restarts":                        0.9,
	"restores in place":                      0.45,
	"restores on a spare machine":            0.45,
}

// minCoverageRuns is the fewest runs for which coverage is checked.
const minCoverageRuns = 6

// checkJobCoverage fails if something has happened in less than half as many runs as expected. With few runs, the
// threshold is four standard deviations below the expectation if that is lower, but always at least 1.
func checkJobCoverage(t *testing.T, total *jobCounters) {
	for _, name := range slices.Sorted(maps.Keys(total.counts)) {
		t.Logf("%-40s %6d times, in %d of %d runs", name, total.counts[name], total.inRuns[name], total.runs)
	}
	if t.Failed() || total.runs < minCoverageRuns {
		return // a failed run ends early
	}
	for name, share := range expectedCoverage {
		expected := share * float64(total.runs)
		deviation := math.Sqrt(expected * (1 - share)) // of a binomial distribution
		threshold := min(expected/2, expected-4*deviation)
		want := max(1, int(threshold))
		if got := total.inRuns[name]; got < want {
			t.Errorf("%s: got %d of %d runs, want at least %d", name, got, total.runs, want)
		}
	}
}
