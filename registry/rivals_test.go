package registry

import "testing"

// rivalFixture simulates processes that all use the worker name a/0, and are identified by their ports. If two run at
// once, which is a misconfiguration, the registry reports one as the worker's rival.
type rivalFixture struct {
	*testing.T
	reg     *Registry
	now     Micros
	nextSeq map[int64]int64 // by port
}

func newRivalFixture(t *testing.T) *rivalFixture {
	return &rivalFixture{T: t, reg: New(Options{}), now: 1000 * second, nextSeq: make(map[int64]int64)}
}

var rivalRef = WorkerRef{"a", 0}

func (f *rivalFixture) register(port int64)  { f.announce(port, false) }
func (f *rivalFixture) heartbeat(port int64) { f.announce(port, true) }

func (f *rivalFixture) announce(port int64, byHeartbeat bool) {
	f.now += second
	f.reg.Register(Registration{WorkerRef: rivalRef, IP: "h", Port: port, At: f.now, ByHeartbeat: byHeartbeat})
	f.reg.ApplyLivenessReport(LivenessReport{At: f.now})
}

// admit applies a process's next event, as delivered by the replica with the given session.
func (f *rivalFixture) admit(port int64, session byte) {
	f.now += second
	f.reg.ApplyOps(Ops{Stream: StreamRef{rivalRef, CPULocation}, Session: SessionID{session}, Keys: []Key{Key(f.now)},
		Numbered: true, First: f.nextSeq[port], At: f.now})
	f.nextSeq[port]++
	f.reg.ApplyLivenessReport(LivenessReport{At: f.now})
}

// checkRival checks the rival's address, which is "" if there is none.
func (f *rivalFixture) checkRival(when, want string) {
	f.Helper()
	info, _ := f.reg.Worker(rivalRef)
	if info.Rival != want {
		f.Errorf("%s: Rival = %q, want %q", when, info.Rival, want)
	}
	if n := f.reg.Totals().RivalWorkers; (n == 1) != (want != "") || len(f.reg.Attention()) != n {
		f.Errorf("%s: got %d workers with a rival and %d that need attention, want both 1 with a rival, else 0",
			when, n, len(f.reg.Attention()))
	}
}

// TestRivals_DetectedByHeartbeats tests that alternating heartbeats from two addresses reveal a rival, and that no sync
// is requested until it is gone.
func TestRivals_DetectedByHeartbeats(t *testing.T) {
	f := newRivalFixture(t)
	f.register(1)
	f.register(2)
	f.admit(2, 1)
	for range 2 {
		f.heartbeat(1)
		f.heartbeat(2)
	}
	f.checkRival("both send heartbeats", "h:1")
	f.nextSeq[2]++ // an event is lost
	f.admit(2, 1)
	if _, wanted := f.reg.SyncWanted(rivalRef); wanted {
		t.Error("SyncWanted() = true with a rival, want false")
	}
	for range 5 { // The conflicting heartbeats stop.
		f.now += 30 * second
		f.reg.ApplyLivenessReport(LivenessReport{At: f.now})
	}
	f.checkRival("after the conflict", "")
	if _, wanted := f.reg.SyncWanted(rivalRef); !wanted {
		t.Error("SyncWanted() = false after the conflict, want true")
	}
}

// TestRivals_DetectedBySequenceNumbers tests that two interleaved sequences of events reveal a rival.
func TestRivals_DetectedBySequenceNumbers(t *testing.T) {
	for name, otherSession := range map[string]byte{"one replica": 1, "two replicas": 2} {
		t.Run(name, func(t *testing.T) {
			f := newRivalFixture(t)
			f.register(1)
			for range 5 {
				f.admit(1, 1)
			}
			f.register(2)
			for range 30 { // long enough to rule out late operations
				f.admit(2, otherSession)
				f.admit(1, 1)
			}
			f.checkRival("both store", "h:1")
		})
	}
}

// TestRivals_NoFalsePositives tests that restarts, delays and losses are not mistaken for a rival.
func TestRivals_NoFalsePositives(t *testing.T) {
	for name, run := range map[string]func(f *rivalFixture){
		"an engine that restarts elsewhere, again and again": func(f *rivalFixture) {
			for i := range 20 {
				port := int64(i % 2)
				f.register(port)
				f.nextSeq[port] = 0
				f.admit(port, 1)
				f.heartbeat(port)
			}
		},
		"a heartbeat of the former process comes late": func(f *rivalFixture) {
			f.register(1)
			f.register(2)
			f.heartbeat(1)
			f.heartbeat(2)
		},
		"two connections of one process, read in turn": func(f *rivalFixture) {
			f.register(1)
			for i := range int64(10) {
				for _, n := range []int64{i, 100 + i} {
					f.reg.ApplyOps(Ops{Stream: StreamRef{rivalRef, CPULocation}, Keys: []Key{1}, Numbered: true,
						First: n, At: f.now + Micros(n)})
				}
			}
		},
		"a link that loses events": func(f *rivalFixture) {
			f.register(1)
			for range 50 {
				f.nextSeq[1] += 3
				f.admit(1, 1)
			}
		},
		"a process that restarts without registering": func(f *rivalFixture) {
			f.register(1)
			for range 20 {
				f.nextSeq[1] = 0
				f.admit(1, 1)
				f.admit(1, 1)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newRivalFixture(t)
			run(f)
			f.checkRival("at the end", "")
		})
	}
}

// TestRivals_IPv6Address tests that a rival's IPv6 address has exactly one pair of brackets.
func TestRivals_IPv6Address(t *testing.T) {
	for _, ip := range []string{"::1", "[::1]"} {
		f := newRivalFixture(t)
		for i := range 8 {
			f.now += second
			f.reg.Register(Registration{WorkerRef: rivalRef, IP: ip, Port: int64(1 + i%2), At: f.now,
				ByHeartbeat: i > 1})
			f.reg.ApplyLivenessReport(LivenessReport{At: f.now})
		}
		f.checkRival("registered as "+ip, "[::1]:1")
	}
}
