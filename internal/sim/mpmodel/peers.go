package mpmodel

import (
	"slices"
	"time"
)

const (
	// maxMissedPolls is the number of consecutive polls from which a peer may be missing. It is dropped at the next.
	maxMissedPolls = 3
	// PeerLookupTimeout is how long the prefetch thread waits for a peer that does not respond.
	PeerLookupTimeout = 3 * time.Second
)

// attachedPeer is a server for which this server has a P2P adapter.
type attachedPeer struct {
	*Server
	missedPolls int
}

// Discover applies one poll of the coordinator's GET /instances. registered is true if the poll succeeded and listed
// this server. listed has the current process of each other server that it listed with a P2P URL and an mq_port.
func (s *Server) Discover(registered bool, listed []*Server) {
	s.registered = registered
	position := make(map[string]int, len(s.peers))
	for i := range s.peers {
		s.peers[i].missedPolls++
		position[s.peers[i].cfg.ID] = i
	}
	for _, peer := range listed {
		if i, attached := position[peer.cfg.ID]; registered && attached {
			s.peers[i] = attachedPeer{Server: peer}
		} else if registered {
			s.peers = append(s.peers, attachedPeer{Server: peer})
		}
	}
	s.peers = slices.DeleteFunc(s.peers, func(p attachedPeer) bool { return p.missedPolls > maxMissedPolls })
}

// DropPeers applies the entries of a poll that have an invalid mq_port. LMCache replaces the adapter of a peer whose
// entry has changed, and cannot create the new one.
func (s *Server) DropPeers(ids []string) {
	if s.registered {
		s.peers = slices.DeleteFunc(s.peers, func(p attachedPeer) bool { return slices.Contains(ids, p.cfg.ID) })
	}
}

// SetPeers replaces the attached peers at once, for tests that are not about discovery.
func (s *Server) SetPeers(peers []*Server) {
	s.registered = true
	s.peers = s.peers[:0]
	for _, peer := range peers {
		s.peers = append(s.peers, attachedPeer{Server: peer})
	}
}

// Running reports whether the server has started and not stopped.
func (s *Server) Running() bool { return s.running }

// awaitPrefetchThread queues a load for the prefetch thread, and returns the time at which its lookup phase ends. A
// load that has missed L1 queries every attached peer.
func (s *Server) awaitPrefetchThread(missed bool) time.Time {
	if s.threadFreeAt.Before(s.now) {
		s.threadFreeAt = s.now
	}
	for _, peer := range s.peers {
		if missed && !peer.running {
			s.threadFreeAt = s.threadFreeAt.Add(PeerLookupTimeout)
			s.counters.PeerTimeouts++
		}
	}
	s.counters.LongestStall = max(s.counters.LongestStall, s.threadFreeAt.Sub(s.now))
	return s.threadFreeAt
}

// lookupForPeer returns the L1 entries of the requested objects by index, including temporary copies. A server never
// serves its L2 to peers. The lookup counts as an access.
func (s *Server) lookupForPeer(now time.Time, parts []Part) (offers []*entry) {
	if !s.running {
		return nil
	}
	s.Advance(now)
	var found []Part
	for i, p := range parts {
		if e := s.l1.entries[p.Object]; e != nil {
			if offers == nil {
				offers = make([]*entry, len(parts))
			}
			offers[i] = e
			found = append(found, p)
		}
	}
	s.access(s.l1, found)
	return offers
}

// send starts a transfer to a peer, and read-locks its objects. A transfer that is not throttled takes no time.
func (s *Server) send(t *transfer, throttled bool) {
	for _, e := range t.locked {
		e.readLocks++
	}
	if throttled && s.link.rate > 0 {
		t.remaining = float64(int64(len(t.locked)) * s.cfg.ObjectBytes)
	} else {
		t.finishedAt = t.startsAt
	}
	s.link.advance(s.now)
	s.link.transfers = append(s.link.transfers, t)
}

// releasePeerLocks releases the locks of the transfers that ended at least PeerUnlockDelay ago.
func (s *Server) releasePeerLocks() {
	s.link.advance(s.now)
	s.link.transfers = slices.DeleteFunc(s.link.transfers, func(t *transfer) bool {
		if t.endsAt().Add(s.cfg.PeerUnlockDelay).After(s.now) {
			return false
		}
		for _, e := range t.locked {
			s.unlock(e)
		}
		t.locked = nil
		return t.remaining == 0
	})
}

// SetLink changes the bandwidth of the server's link. bytesPerSecond must be positive.
func (s *Server) SetLink(now time.Time, bytesPerSecond int64) {
	s.Advance(now)
	s.link.rate = float64(bytesPerSecond)
}
