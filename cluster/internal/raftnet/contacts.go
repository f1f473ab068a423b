package raftnet

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// contacts tracks whether each peer responds to Raft RPCs: a leader's entries and heartbeats, and a candidate's vote
// requests. It is safe for concurrent use.
type contacts struct {
	mu    sync.Mutex
	peers map[raft.ServerID]*contact
	// earlier has the last contacts from before the current history, by this replica or by the leader that it followed.
	earlier map[raft.ServerID]time.Time
}

// contact is the RPC history of one peer.
type contact struct {
	last      time.Time     // send time of the latest successful request, or of the first request if none succeeded
	responded bool          // a request has succeeded
	recovered chan struct{} // non-nil while the peer is unresponsive; closed when the peer recovers
	// termConfirmedAt is the send time of the latest request that the peer acknowledged while it was in term, which is
	// the term in which this node is the leader.
	term            uint64
	termConfirmedAt time.Time
}

// record stores the outcome of a request. term is this leader's term if the peer responded in that term, and otherwise
// 0.
func (c *contacts) record(id raft.ServerID, sent time.Time, term uint64, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.peers[id]
	if p == nil {
		if c.peers == nil {
			c.peers = map[raft.ServerID]*contact{}
		}
		p = &contact{last: sent}
		c.peers[id] = p
	}
	if err != nil {
		if p.recovered == nil && !sent.Before(p.last) {
			p.recovered = make(chan struct{})
		}
		return
	}
	p.markRecovered()
	p.responded = true
	if sent.After(p.last) {
		p.last = sent
	}
	isLaterInTerm := term == p.term && sent.After(p.termConfirmedAt)
	if term > p.term || isLaterInTerm {
		p.term = term
		p.termConfirmedAt = sent
	}
}

// markRecovered wakes the senders that wait for the peer, after it has responded or connected. The caller holds the
// lock.
func (p *contact) markRecovered() {
	if p.recovered != nil {
		close(p.recovered)
		p.recovered = nil
	}
}

// PeerConnected records that a peer has connected to this node, which resumes replication to that peer.
func (t *Transport) PeerConnected(id raft.ServerID) {
	t.contacts.mu.Lock()
	defer t.contacts.mu.Unlock()
	if p := t.contacts.peers[id]; p != nil {
		p.markRecovered()
	}
}

// maxBackoff is how long entries wait for a peer that does not answer heartbeats. It only limits the
// lifetime of goroutines for peers that get no more heartbeats, such as those of an earlier leadership.
const maxBackoff = time.Minute

// removalCheckInterval is how soon that wait ends for a removed peer. Raft sends it heartbeats, and logs their failure,
// for as long as entries are waiting.
const removalCheckInterval = time.Second

// awaitPeer blocks while a member is known to be unresponsive, for at most maxBackoff. It returns an error only if
// the transport has been closed.
//
// Entries and snapshots wait here until the peer responds to a heartbeat or connects to this node. This bypasses Raft's
// own retry backoff, which doubles up to 10.24 s and is not reset when the peer returns. With that backoff, a replica
// would get no entries for seconds after an outage, and the cluster would stall if it lost another replica in that
// time.
func (t *Transport) awaitPeer(id raft.ServerID) error {
	t.contacts.mu.Lock()
	var back chan struct{}
	if p := t.contacts.peers[id]; p != nil {
		back = p.recovered
	}
	t.contacts.mu.Unlock()
	if back == nil {
		return nil
	}
	for waited := time.Duration(0); waited < maxBackoff && t.node.HasMember(id); waited += removalCheckInterval {
		select {
		case <-back:
			return nil
		case <-time.After(removalCheckInterval):
		case <-t.lifetime.Done():
			return fmt.Errorf("peer %q: %w", id, raft.ErrTransportShutdown)
		}
	}
	return nil
}

// LastContact returns the time of a peer's last successful Raft RPC, and whether the peer is responsive at present.
// known is false if no RPC was sent to the peer. The time does not start again with a new leader.
func (t *Transport) LastContact(id raft.ServerID) (last time.Time, responsive, known bool) {
	c := &t.contacts
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.peers[id]
	if p == nil {
		return time.Time{}, false, false
	}
	if earlier, ok := c.earlier[id]; ok && !p.responded {
		return earlier, p.recovered == nil, true
	}
	return p.last, p.recovered == nil, true
}

// InheritContacts records the leader's last contact with each member, in case this replica succeeds it. The transport
// keeps the map.
func (t *Transport) InheritContacts(last map[raft.ServerID]time.Time) {
	t.contacts.mu.Lock()
	defer t.contacts.mu.Unlock()
	t.contacts.earlier = last
}

// ResetContacts discards the history of all peers, except for the time of the last contact. Without a leader, peers
// receive only vote requests, so their earlier responses are outdated.
func (t *Transport) ResetContacts() {
	c := &t.contacts
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.earlier == nil {
		c.earlier = map[raft.ServerID]time.Time{}
	}
	for id, p := range c.peers {
		if earlier, ok := c.earlier[id]; !ok || p.responded && p.last.After(earlier) {
			c.earlier[id] = p.last
		}
		p.markRecovered()
		delete(c.peers, id)
	}
}

// LeadershipConfirmedAt returns the latest time, not after now, at which this node was certainly the only leader. A
// leader that was paused cannot rely on Raft's state: Raft checks the leader lease only when its loop runs again, and
// until then the node believes that it is the leader.
//
// A peer that answers a request of the leader from the same term was in no later term when the
// request was sent, and had voted in none. If that is true for a majority of the voters, there was
// no later leader, and the leader's commit index includes everything that was committed until then.
// Only one clock is read, and no additional messages are needed.
//
// This relies on raft: a node writes a later term to disk before it votes in it, and a pre-vote does
// not change the term. Members change one at a time, and each change is committed before the next.
// So the first leader of a later term needs a majority either of this leader's members or of a set
// that differs by one member. Any such majority includes a voter that has answered.
func (t *Transport) LeadershipConfirmedAt(
	now time.Time, term uint64, self raft.ServerID, members raft.Configuration,
) (time.Time, bool) {
	c := &t.contacts
	c.mu.Lock()
	defer c.mu.Unlock()
	var times []time.Time
	for _, s := range members.Servers {
		if s.Suffrage != raft.Voter {
			continue
		}
		var at time.Time
		if s.ID == self {
			at = now
		} else if p := c.peers[s.ID]; p != nil && p.term == term {
			at = p.termConfirmedAt
		}
		times = append(times, at)
	}
	if len(times) == 0 {
		return time.Time{}, false
	}
	slices.SortFunc(times, func(a, b time.Time) int { return b.Compare(a) })
	at := times[len(times)/2]
	if at.After(now) {
		at = now // the caller has not seen what was committed since it read the clock
	}
	return at, !at.IsZero()
}
