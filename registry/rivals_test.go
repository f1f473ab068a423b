package registry

import "testing"

// rivalStory registers worker a/0 and returns what to tell it with.
type rivalStory struct {
	*testing.T
	reg  *Registry
	now  Micros
	next map[int64]int64 // by port: each process counts for itself
}

func newRivalStory(t *testing.T) *rivalStory {
	return &rivalStory{T: t, reg: New(Options{}), now: 1000 * second, next: make(map[int64]int64)}
}

var rivalRef = WorkerRef{"a", 0}

func (s *rivalStory) register(port int64, byHeartbeat bool) {
	s.now += second
	s.reg.Register(Registration{WorkerRef: rivalRef, IP: "h", Port: port, At: s.now, ByHeartbeat: byHeartbeat})
	s.reg.ApplyLivenessReport(LivenessReport{At: s.now})
}

func (s *rivalStory) stores(port int64, session byte) {
	s.now += second
	s.reg.ApplyOps(Ops{Stream: StreamRef{rivalRef, CPULocation}, Session: SessionID{session}, Keys: []Key{Key(s.now)},
		Numbered: true, First: s.next[port], At: s.now})
	s.next[port]++
	s.reg.ApplyLivenessReport(LivenessReport{At: s.now})
}

func (s *rivalStory) want(when, rival string) {
	s.Helper()
	info, _ := s.reg.Worker(rivalRef)
	if info.Rival != rival {
		s.Errorf("%s: the rival is %q, want %q", when, info.Rival, rival)
	}
	if n := s.reg.Totals().RivalWorkers; (n == 1) != (rival != "") || len(s.reg.Attention()) != n {
		s.Errorf("%s: %d workers have a rival, %d need attention", when, n, len(s.reg.Attention()))
	}
}

func TestRivals_ByTheirHeartbeats(t *testing.T) {
	s := newRivalStory(t)
	s.register(1, false)
	s.register(2, false)
	s.stores(2, 1)
	for range 2 {
		s.register(1, true)
		s.register(2, true)
	}
	s.want("both send heartbeats", "h:1")
	s.next[2]++ // an event is lost
	s.stores(2, 1)
	if _, wanted := s.reg.SyncWanted(rivalRef); wanted {
		t.Error("one of two engines is to announce what it holds")
	}
	for range 5 { // one of them has ended, or has another name
		s.now += 30 * second
		s.reg.ApplyLivenessReport(LivenessReport{At: s.now})
	}
	s.want("one alone", "")
	if _, wanted := s.reg.SyncWanted(rivalRef); !wanted {
		t.Error("the one that is left owes a sync")
	}
}

func TestRivals_ByTheirNumbers(t *testing.T) {
	for name, other := range map[string]byte{"one replica": 1, "two replicas": 2} {
		t.Run(name, func(t *testing.T) {
			s := newRivalStory(t)
			s.register(1, false)
			for range 5 {
				s.stores(1, 1)
			}
			s.register(2, false)
			for range 30 { // it takes the time for which late operations are waited for
				s.stores(2, other)
				s.stores(1, 1)
			}
			s.want("both store", "h:1")
		})
	}
}

func TestRivals_None(t *testing.T) {
	for name, story := range map[string]func(s *rivalStory){
		"an engine that restarts elsewhere, again and again": func(s *rivalStory) {
			for i := range 20 {
				port := int64(i % 2)
				s.register(port, false)
				s.next[port] = 0
				s.stores(port, 1)
				s.register(port, true)
			}
		},
		"a heartbeat of the former process comes late": func(s *rivalStory) {
			s.register(1, false)
			s.register(2, false)
			s.register(1, true)
			s.register(2, true)
		},
		"two connections of one process, read in turn": func(s *rivalStory) {
			s.register(1, false)
			for i := range int64(10) {
				for _, n := range []int64{i, 100 + i} {
					s.reg.ApplyOps(Ops{Stream: StreamRef{rivalRef, CPULocation}, Keys: []Key{1}, Numbered: true,
						First: n, At: s.now + Micros(n)})
				}
			}
		},
		"a link that loses events": func(s *rivalStory) {
			s.register(1, false)
			for range 50 {
				s.next[1] += 3
				s.stores(1, 1)
			}
		},
		"a process that restarts without registering": func(s *rivalStory) {
			s.register(1, false)
			for range 20 {
				s.next[1] = 0
				s.stores(1, 1)
				s.stores(1, 1)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newRivalStory(t)
			story(s)
			s.want("at the end", "")
		})
	}
}

func TestRivals_AddressOfIPv6(t *testing.T) {
	for _, ip := range []string{"::1", "[::1]"} {
		s := newRivalStory(t)
		for i := range 8 {
			s.now += second
			s.reg.Register(Registration{WorkerRef: rivalRef, IP: ip, Port: int64(1 + i%2), At: s.now,
				ByHeartbeat: i > 1})
			s.reg.ApplyLivenessReport(LivenessReport{At: s.now})
		}
		s.want("registered as "+ip, "[::1]:1")
	}
}
