package addresses

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/registry"
)

const (
	oneSecond = registry.Micros(1e6)
	// neverSuspect, as the SuspectAfter of a liveness report, marks no worker as suspect.
	neverSuspect = registry.Micros(-1)
)

var (
	deadEngine      = registry.WorkerRef{Instance: "dead"}
	successorEngine = registry.WorkerRef{Instance: "successor"}
)

// TestDeadEngineStaysDead tests that an election does not make a dead engine look alive, even if it comes with a
// restore or a clock that is set back. The engine's successor registers at the same address under a new ID, and must
// own that address whenever it starts.
func TestDeadEngineStaysDead(t *testing.T) {
	t.Run("the successor starts immediately", rapid.MakeCheck(func(t *rapid.T) {
		s := newRevivalScenario(t)
		s.register(successorEngine)
		s.passTime()
		s.maybeRestoreOrSetClockBack()
		s.electLeader()
		s.checkSuccessorOwnsAddress()
		s.checkHeartbeatRevivesDeadEngine()
	}))
	t.Run("the successor starts just before the election", rapid.MakeCheck(func(t *rapid.T) {
		s := newRevivalScenario(t)
		s.passTime()
		s.maybeRestoreOrSetClockBack()
		s.register(successorEngine)
		s.electLeader()
		s.checkSuccessorOwnsAddress()
		s.checkHeartbeatRevivesDeadEngine()
	}))
	t.Run("the successor starts after the election", rapid.MakeCheck(func(t *rapid.T) {
		s := newRevivalScenario(t)
		s.passTime()
		s.maybeRestoreOrSetClockBack()
		s.electLeader()
		s.register(successorEngine)
		s.checkSuccessorOwnsAddress()
		s.checkHeartbeatRevivesDeadEngine()
	}))
}

// revivalScenario drives a registry with a simulated clock.
type revivalScenario struct {
	t   *rapid.T
	reg *registry.Registry
	now registry.Micros
	// deadWasSuspect is whether the dead engine was already suspect before the election.
	deadWasSuspect bool
}

// newRevivalScenario returns a scenario in which deadEngine has just sent its last heartbeat.
func newRevivalScenario(t *rapid.T) *revivalScenario {
	s := &revivalScenario{t: t, reg: registry.New(registry.Options{Shards: 1}), now: 1e9 * oneSecond}
	s.reg.RaiseLevel(registry.NewestLevel)
	s.register(deadEngine)
	s.reportAlive(deadEngine, registry.DefaultSuspectAfter)
	return s
}

// register starts an engine. All engines have the same address.
func (s *revivalScenario) register(engine registry.WorkerRef) {
	s.now += 2 * oneSecond
	s.reg.Register(registry.Registration{WorkerRef: engine, IP: "10.0.0.1", Port: 1, At: s.now})
}

// reportAlive advances the clock by five seconds, and applies a liveness report in which only the given engine has sent
// a heartbeat. The engine also stores a key. If it has not registered yet, the registry ignores its heartbeat.
func (s *revivalScenario) reportAlive(engine registry.WorkerRef, suspectAfter registry.Micros) {
	s.now += 5 * oneSecond
	if _, ok := s.reg.Worker(engine); ok {
		stream := registry.StreamRef{WorkerRef: engine, Location: registry.CPULocation}
		s.reg.ApplyOps(registry.Ops{Stream: stream, Keys: []registry.Key{1}, At: s.now})
	}
	s.reg.ApplyLivenessReport(registry.LivenessReport{
		At:           s.now,
		SuspectAfter: suspectAfter,
		LastSeen:     []registry.LastSeen{{WorkerRef: engine, Any: s.now, Heartbeat: s.now}},
	})
}

// passTime lets up to 100 seconds pass, so the dead engine becomes suspect in some runs but not in others.
func (s *revivalScenario) passTime() {
	for range rapid.IntRange(0, 20).Draw(s.t, "reports") {
		s.reportAlive(successorEngine, registry.DefaultSuspectAfter)
	}
	s.deadWasSuspect = s.isSuspect(deadEngine)
}

// maybeRestoreOrSetClockBack chooses at random what, if anything, comes with the election.
func (s *revivalScenario) maybeRestoreOrSetClockBack() {
	switch rapid.SampledFrom([]string{"restore", "nothing", "clock set back"}).Draw(s.t, "event") {
	case "restore":
		s.reg.MarkAllLossy(s.now)
	case "clock set back":
		seconds := rapid.SampledFrom([]registry.Micros{300, 7200, 1e7}).Draw(s.t, "seconds")
		s.now -= seconds * oneSecond
	case "nothing":
	}
}

// electLeader applies the first liveness report of a new leader, which marks no worker as suspect.
func (s *revivalScenario) electLeader() {
	s.reportAlive(successorEngine, neverSuspect)
}

// checkSuccessorOwnsAddress checks, after each of three more reports, that the successor can receive commands and that
// the dead engine is still suspect if it was before.
func (s *revivalScenario) checkSuccessorOwnsAddress() {
	for range 3 {
		s.reportAlive(successorEngine, registry.DefaultSuspectAfter)
		if conflict := Read(s.reg).CommandConflict(successorEngine); conflict != nil {
			s.t.Fatalf("commands to the successor are refused: %s", conflict.Detail)
		}
		if s.isSuspect(successorEngine) {
			s.t.Fatal("the successor is suspect")
		}
		if s.deadWasSuspect && !s.isSuspect(deadEngine) {
			s.t.Fatal("the dead engine is no longer suspect")
		}
	}
}

// checkHeartbeatRevivesDeadEngine checks that a real heartbeat still counts. Both engines then claim the address.
func (s *revivalScenario) checkHeartbeatRevivesDeadEngine() {
	s.reportAlive(deadEngine, registry.DefaultSuspectAfter)
	if s.isSuspect(deadEngine) {
		s.t.Fatal("the supposedly dead engine is still suspect after a heartbeat")
	}
	if Read(s.reg).CommandConflict(successorEngine) == nil {
		s.t.Fatal("two live engines have the same address, but there is no conflict")
	}
}

func (s *revivalScenario) isSuspect(engine registry.WorkerRef) bool {
	worker, _ := s.reg.Worker(engine)
	return worker.Liveness == registry.Suspect
}
