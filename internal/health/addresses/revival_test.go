package addresses

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/registry"
)

// TestDeadEngineStaysDead tests that no restore, election or clock that is set back counts as a sign of life. An engine
// dies, and is restarted under a new ID at the same address before or after those. The successor must own the address,
// and a predecessor that was suspect must stay so.
func TestDeadEngineStaysDead(t *testing.T) {
	const second = registry.Micros(1e6)
	rapid.Check(t, func(t *rapid.T) {
		reg, now := registry.New(registry.Options{Shards: 1}), 1e9*second
		reg.RaiseLevel(registry.NewestLevel)
		dead, successor := registry.WorkerRef{Instance: "dead"}, registry.WorkerRef{Instance: "successor"}
		start := func(w registry.WorkerRef) {
			now += 2 * second
			reg.Register(registry.Registration{WorkerRef: w, IP: "10.0.0.1", Port: 1, At: now})
		}
		// run lets the time until the next liveness report pass, in which w is active if it is registered.
		run := func(w registry.WorkerRef, suspectAfter registry.Micros) {
			now += 5 * second
			if _, ok := reg.Worker(w); ok {
				stream := registry.StreamRef{WorkerRef: w, Location: registry.CPULocation}
				reg.ApplyOps(registry.Ops{Stream: stream, Keys: []registry.Key{1}, At: now})
			}
			reg.ApplyLivenessReport(registry.LivenessReport{At: now, SuspectAfter: suspectAfter,
				Heard: []registry.Heard{{WorkerRef: w, Any: now, Heartbeat: now}}})
		}
		isSuspect := func(ref registry.WorkerRef) bool {
			w, _ := reg.Worker(ref)
			return w.Liveness == registry.Suspect
		}

		start(dead)
		run(dead, 0)
		restart := rapid.SampledFrom([]string{"before", "at once", "after"}).Draw(t, "restart")
		if restart == "before" {
			start(successor)
		}
		for range rapid.IntRange(0, 20).Draw(t, "reports") {
			run(successor, 0)
		}
		wasSuspect := isSuspect(dead)

		switch rapid.SampledFrom([]string{"restore", "election", "clock"}).Draw(t, "event") {
		case "restore":
			reg.MarkAllLossy(now)
		case "clock":
			now -= rapid.SampledFrom([]registry.Micros{300, 7200, 1e7}).Draw(t, "seconds") * second
		}
		if restart == "at once" {
			start(successor)
		}
		run(successor, -1) // A leader makes no worker suspect at first.
		if restart == "after" {
			start(successor)
		}
		for range 3 {
			run(successor, 0)
			if conflict := Read(reg).CommandConflict(successor); conflict != nil {
				t.Fatalf("the successor is refused: %s", conflict.Detail)
			}
			if isSuspect(successor) || wasSuspect && !isSuspect(dead) {
				t.Fatalf("suspect: the successor %t, the dead engine %t", isSuspect(successor), isSuspect(dead))
			}
		}
		run(dead, 0)
		if isSuspect(dead) || Read(reg).CommandConflict(successor) == nil {
			t.Fatal("a heartbeat of the supposedly dead engine was ignored")
		}
	})
}
