package simserver

import (
	"slices"
	"time"
)

// peerLock is a set of read locks that a peer holds on this server's objects during a transfer.
type peerLock struct {
	entries []*entry
	until   time.Time
}

// lastDiscovery returns the time at which the server last looked for peers. ok is false if P2P is disabled, or if the
// server has not looked since its registration.
func (s *Server) lastDiscovery() (at time.Time, ok bool) {
	registeredAt := s.registeredAt.Load()
	if s.opts.Peers == nil || registeredAt == nil {
		return time.Time{}, false
	}
	now := s.opts.Clock.Now()
	if s.opts.PeerDiscovery < 0 {
		return now, true
	}
	elapsed := now.Sub(*registeredAt).Truncate(s.opts.PeerDiscovery)
	return registeredAt.Add(elapsed), elapsed > 0
}

// attachedPeers returns the running P2P servers that were registered when this server last looked for peers.
func (s *Server) attachedPeers() []*Server {
	discoveredAt, ok := s.lastDiscovery()
	if !ok {
		return nil
	}
	var attached []*Server
	for _, peer := range s.opts.Peers() {
		registeredAt := peer.registeredAt.Load()
		if peer == s || peer.opts.Peers == nil || registeredAt == nil {
			continue
		}
		if s.opts.PeerDiscovery < 0 || !registeredAt.After(discoveredAt) {
			attached = append(attached, peer)
		}
	}
	return attached
}

// lookupForPeer returns the requested objects that are in L1, including temporary copies. A server never serves its L2
// to peers. The lookup counts as an access.
func (s *Server) lookupForPeer(parts []part) []fetch {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	var offers []fetch
	var found []part
	for i, p := range parts {
		if e := s.l1.entries[p.object]; e != nil {
			offers = append(offers, fetch{index: i, peer: s, shard: e.shard})
			found = append(found, p)
		}
	}
	s.access(s.l1, found)
	return offers
}

// sendToPeer starts a transfer and returns the time at which it ends. The objects stay read-locked until then, plus
// PeerUnlockDelay. Throttled transfers use the server's Link one after another.
func (s *Server) sendToPeer(objects []object, throttled bool) (doneAt time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	doneAt = s.opts.Clock.Now()
	if throttled && s.opts.Link > 0 {
		if s.linkFreeAt.After(doneAt) {
			doneAt = s.linkFreeAt
		}
		seconds := float64(int64(len(objects))*s.opts.ChunkBytes) / float64(s.opts.Link)
		doneAt = doneAt.Add(time.Duration(seconds * float64(time.Second)))
		s.linkFreeAt = doneAt
	}
	lock := peerLock{until: doneAt.Add(s.opts.PeerUnlockDelay)}
	for _, o := range objects {
		if e := s.l1.entries[o]; e != nil {
			e.readLocks++
			lock.entries = append(lock.entries, e)
		}
	}
	s.peerLocks = append(s.peerLocks, lock)
	return doneAt
}

// releasePeerLocks releases the locks of the transfers that have ended. The caller holds mu.
func (s *Server) releasePeerLocks(now time.Time) {
	s.peerLocks = slices.DeleteFunc(s.peerLocks, func(lock peerLock) bool {
		if lock.until.After(now) {
			return false
		}
		s.unlock(lock.entries)
		return true
	})
}
