package simulation

import (
	"slices"
	"time"
)

// injectFault starts a random fault. Each fault ends by itself.
func (s *scenario) injectFault() {
	s.faultInjected = true
	r := s.faults
	server := pick(r, s.servers)
	seconds := func(low, high time.Duration) time.Duration { return r.between(low*time.Second, high*time.Second) }
	switch r.IntN(18) { // A fault with several numbers is more likely.
	case 0, 1, 2:
		s.changeLeader()
	case 3:
		replica := r.IntN(replicas)
		offset := r.clockOffset()
		s.tracef("the clock of replica %d jumps to an offset of %v", replica, offset)
		s.count("clock jumps of a replica")
		s.cluster.skew(replica, offset)
	case 4:
		offset := r.clockOffset()
		server.clockSetBy = offset - server.clockOffset
		server.clockOffset = offset
		server.clockSetAt = s.now
		s.tracef("the clock of %s jumps to an offset of %v", server.id, server.clockOffset)
		s.count("clock jumps of a server")
	case 5:
		delay := r.between(100*time.Millisecond, 500*time.Millisecond)
		s.temporarily("slow disks", "the log", seconds(2, 20), func(on bool) {
			s.cluster.commitDelay = 0
			if on {
				s.cluster.commitDelay = delay
			}
		})
	case 6:
		for range 3 {
			s.damageTokenIDs()
		}
	case 7:
		s.restart(server, r.oneIn(3), seconds(1, 45))
	case 8:
		s.failReports(server, reportsLost, seconds(1, 4))
	case 9:
		s.failReports(server, reportsHeldBack, seconds(1, 8))
	case 10:
		if p := s.promptInL1(r, server); p != nil {
			s.evictSilently(server, p)
		}
	case 11:
		s.temporarily("partitions", server.id, seconds(2, 45), func(on bool) { server.partitioned = on })
	case 12, 13:
		s.delayReports(server, seconds(3, 70), seconds(5, 90))
	default:
		if server.process != nil {
			s.injectProcessFault(server.process, seconds(5, 60))
		}
	}
}

// makeFlaky makes the network and the log unreliable.
func (s *scenario) makeFlaky() {
	s.flaky = true
	s.faultInjected = true
}

func (s *scenario) injectProcessFault(p *process, duration time.Duration) {
	switch r := s.faults; r.IntN(4) {
	case 0:
		s.temporarily("hanging prefetches", p.id, duration/2, func(on bool) { p.cache.HangPrefetches(s.time(), on) })
	case 1:
		model := pick(r, s.engines).Model
		s.temporarily("disconnected engines", p.id, duration, func(on bool) { p.cache.SetConnected(model, !on) })
	default:
		slow := p.config.Link / pick(r, []int64{16, 256, 1024})
		s.temporarily("slow links", p.id, duration, func(on bool) {
			rate := p.config.Link
			if on {
				rate = slow
			}
			p.cache.SetLink(s.time(), rate)
		})
	}
}

// temporarily switches a fault on, and off again after a while.
func (s *scenario) temporarily(fault, where string, duration time.Duration, set func(on bool)) {
	s.tracef("fault at %s for %v: %s", where, duration, fault)
	s.count(fault)
	s.faultInjected = true
	set(true)
	s.after(duration, func() { set(false) })
}

// changeLeader deposes the leader. A third of the new leaders are new processes that start from a snapshot.
func (s *scenario) changeLeader() {
	c := s.cluster
	r := s.faults
	if c.leader == nil {
		return
	}
	s.count("leader changes")
	c.depose()
	replica := r.IntN(replicas)
	restarted := r.oneIn(3)
	s.after(r.between(100*time.Millisecond, 3*time.Second), func() {
		if restarted {
			c.restart(replica)
			c.synchronize()
			c.restoreFromSnapshot()
		}
		c.elect(replica)
	})
}

// damageTokenIDs damages the record of one chunk in the leader's prefix store. The first chunk of a prompt is the
// likeliest, because most others depend on it.
func (s *scenario) damageTokenIDs() {
	chunks := s.recentPrompt(s.faults).Chunks
	hash := chunks[s.faults.IntN(2)*s.faults.IntN(len(chunks))].Hash
	if leader := s.cluster.leader; leader != nil {
		s.tracef("the token IDs of %s are damaged", s.chunkName(hash))
		leader.damaged[hash] = unnoticed
	}
}

// restart ends a server's process and starts a new one, unless the server is down.
func (s *scenario) restart(server *server, graceful bool, downtime time.Duration) {
	if server.process == nil {
		return
	}
	s.count("server restarts")
	startAgain := func() { s.after(downtime, server.start) }
	// A deregistration is not held if the server is killed meanwhile.
	if graceful && !server.process.departing && server.isPeerOfAny() && s.faults.oneIn(2) {
		server.terminate(startAgain)
		return
	}
	server.stop(graceful)
	startAgain()
}

func (s *scenario) failReports(server *server, fault reportFault, duration time.Duration) {
	if server.reportFault != reportsDelivered {
		return
	}
	name := "periods of lost reports"
	if fault == reportsHeldBack {
		name = "periods of delayed reports"
		server.hasMissedReports = true
	}
	s.temporarily(name, server.id, duration, func(on bool) {
		server.reportFault = reportsDelivered
		if on {
			server.reportFault = fault
		}
	})
}

// delayReports gives a server a backlog for a while, unless it has one.
func (s *scenario) delayReports(server *server, delay, duration time.Duration) {
	if server.backlog != 0 {
		return
	}
	s.temporarily("backlogs of reports", server.id, duration, func(on bool) {
		server.backlog = 0
		if on {
			server.backlog = delay
		}
	})
}

// evictSilently evicts a prompt and loses the report, so the index still lists the prompt.
func (s *scenario) evictSilently(server *server, p *prompt) {
	if server.process != nil {
		s.failReports(server, reportsLost, flushInterval*3/2)
		s.tracef("%s evicts %v", server.id, p)
		server.process.cache.Evict(s.time(), p.Prompt, 0)
	}
}

// evictOnDelayedPeers makes each server with a backlog evict a prompt that it shares with another server. The index
// keeps listing the copy for a while.
func (s *scenario) evictOnDelayedPeers(server *server) {
	for _, peer := range s.servers {
		i := slices.IndexFunc(s.prompts, func(p *prompt) bool {
			return peer != server && peer.backlog > 0 && peer.hasInL1(p) && server.hasInL1(p)
		})
		if i >= 0 {
			s.tracef("%s evicts %v", peer.id, s.prompts[i])
			peer.process.cache.Evict(s.time(), s.prompts[i].Prompt, 0)
		}
	}
}

// loseLastReport makes a server store one prompt and evict another, and loses the report. If the server then stays
// idle, no gap reveals the loss.
func (s *scenario) loseLastReport(server *server) {
	if evicted := s.promptInL1(s.operator.random, server); evicted != nil {
		s.evictSilently(server, evicted)
		s.serve(server, s.nextPrompt(), 0)
	}
}
