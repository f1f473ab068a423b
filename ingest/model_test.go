package ingest

import (
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/refmodel"
	"github.com/kvctrl/kvctrl/registry"
)

var modelSteps = flag.Int("model.steps", 20_000, "total number of steps that TestModel runs")

// stepDuration is the simulated time per step. It exceeds the skew between the replicas' clocks.
const stepDuration = 20 * time.Millisecond

// simulation is one scenario of TestModel: a few engines, an unreliable network, one to three replicas, their log, and
// a reference model that reads the same log. See "The model" in DESIGN.md.
type simulation struct {
	t *rapid.T

	engines   []*simEngine // including those that have stopped
	newest    []*simEngine // the latest process of each worker
	pushConns []*pushConn
	dealers   map[string]*simEngine  // by ROUTER identity
	syncs     map[string]*engineSync // all syncs so far, by ID

	replicas []*simReplica
	leader   *simReplica // nil if there is none
	upToDate *simReplica // the replica that check last used
	term     uint64
	log      []*raft.Log
	delayed  [][]byte                   // proposals that may still reach the log
	digests  map[uint64]registry.Digest // the leader's, by log index
	model    *refmodel.Model

	healedAt      time.Time     // when all faults ended; zero until then
	workerTimeout time.Duration // 0 disables expiry
	syncTimeout   time.Duration // 0 selects the default
	maxSyncs      int

	// Counters for unique IDs.
	commands, sessions, processes, identities int
}

// TestModel tests that in random scenarios with faults, the registry always agrees with the reference model and the
// replicas agree with each other. Once the faults end, the index must converge on the engines' real caches.
//
//test:race nightly
func TestModel(t *testing.T) {
	const stepsPerScenario = 200
	scenarios := max(1, *modelSteps/stepsPerScenario)
	// rapid can be configured only through its flags.
	for name, n := range map[string]int{"rapid.checks": scenarios, "rapid.steps": stepsPerScenario} {
		before := flag.Lookup(name).Value.String()
		testutil.Must(t, flag.Set(name, fmt.Sprint(n)))
		t.Cleanup(func() { testutil.Must(t, flag.Set(name, before)) })
	}
	steps := 0
	// These counts are only logged, to show what the scenarios have covered.
	cases, casesWhileHealing := make(map[string]int), make(map[string]int)
	checkInVirtualTime(t, func(t *rapid.T) {
		sim := newSimulation(t)
		actions := sim.actions()
		t.Repeat(map[string]func(*rapid.T){"step": func(t *rapid.T) {
			steps++
			sim.t = t
			sim.advance(stepDuration)
			actions[draw(t, "action", len(actions))]()
			sim.deliverResponses()
		}})
		sim.t = t
		sim.check()
		for _, e := range sim.engines {
			if e.sync != nil {
				cases["engines frozen when the faults ended"]++
			}
		}
		before := maps.Clone(sim.model.Cases)
		sim.healAndCheck()
		for name, n := range sim.model.Cases {
			cases[name] += n
			casesWhileHealing[name] += n - before[name]
		}
	})
	t.Logf("%d steps in %d scenarios", steps, scenarios)
	for _, name := range slices.Sorted(maps.Keys(cases)) {
		t.Logf("%8d %s (%d after the faults ended)", cases[name], name, casesWhileHealing[name])
	}
}

// advance advances the virtual time, and waits for the goroutines that this wakes.
func (sim *simulation) advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// newSimulation draws a configuration, and starts the replicas and engines.
func newSimulation(t *rapid.T) *simulation {
	sim := &simulation{
		t:       t,
		dealers: make(map[string]*simEngine),
		syncs:   make(map[string]*engineSync),
		digests: make(map[uint64]registry.Digest),
	}
	sim.maxSyncs = 1 + draw(t, "max syncs", 3)
	sim.workerTimeout = pick(t, "worker timeout", []time.Duration{0, 0, 100 * time.Second})
	sim.syncTimeout = pick(t, "sync timeout", []time.Duration{0, 40 * time.Second})
	evicts := pick(t, "max sync evicts", []int{1 << 18, 3})
	sim.model = refmodel.New(registry.Options{MaxSyncEvicts: evicts})
	for id := range 1 + draw(t, "replicas", 3) {
		r := &simReplica{sim: sim, id: id, opts: registry.Options{Shards: 1 << id, MaxSyncEvicts: evicts}}
		r.skew = pick(t, "clock", []time.Duration{0, 0, 5 * time.Millisecond, -5 * time.Millisecond})
		r.fsm = fsm.New(fsm.Options{Registry: r.opts})
		r.boot()
		sim.replicas = append(sim.replicas, r)
	}
	sim.upToDate = sim.replicas[0]
	sim.elect(sim.upToDate)
	sim.commit(fsm.EncodeRaiseLevel(registry.NewestLevel))
	peer := "10.0.0.1:9001"
	workers := []registry.WorkerRef{{Instance: "a"}, {Instance: "a", Worker: 1}, {Instance: "b"}}
	for _, ref := range workers[:1+draw(t, "workers", 3)] {
		var url *string
		if ref.Worker == 0 { // Rank 1 has no P2P port.
			url = &peer
		}
		sim.startEngine(ref, !oneIn(t, "no heartbeats", 5), url)
	}
	if !oneIn(t, "registrations pending", 4) {
		sim.runUntilIdle()
	}
	// Start about half of the engines with a gap, so that many scenarios include a full sync.
	for _, e := range sim.engines {
		if e.registered && !oneIn(t, "no gap", 2) {
			e.injectGap()
		}
	}
	return sim
}

// injectGap sends three messages and drops the second.
func (e *simEngine) injectGap() {
	for _, k := range []lmcache.Key{1, 2, 3} {
		e.apply(cpuLocation, k, lmcache.Admit)
		e.flush()
	}
	e.push.frames = slices.Delete(e.push.frames, 1, 2)
	e.sim.runUntilIdle()
}

var drawBits = rapid.Uint32()

// draw returns a number below n. It scrambles rapid's output, which favors small numbers, but still shrinks to 0.
func draw(t *rapid.T, what string, n int) int {
	const goldenRatio = 0x9e3779b1
	scrambled := drawBits.Draw(t, what) * goldenRatio
	return int(uint64(scrambled) * uint64(n) >> 32) // Scale from [0, 2^32) to [0, n).
}

func pick[T any](t *rapid.T, what string, from []T) T { return from[draw(t, what, len(from))] }

// oneIn returns true with a probability of 1/n, and shrinks to false.
func oneIn(t *rapid.T, what string, n int) bool { return draw(t, what, n) == n-1 }
