package members

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// startEmptyAdvice says how to prepare a replica for joining. An empty directory alone is not enough, because by
// default the replica then forms a cluster of its own.
const startEmptyAdvice = "restart it with an empty --data-dir, and with either --bootstrap-expect 0 to wait for this " +
	"request, or --join to join by itself"

// JoinRequest asks the cluster to add a replica. If its node id is already a member, the
// member gets the addresses given here.
type JoinRequest struct {
	NodeID   string `json:"node_id"`
	PeerAddr string `json:"peer_addr"`
	URL      string `json:"url"` // used only if the replica reports none
	Voter    bool   `json:"voter"`
}

// JoinResult describes the member after a join request. A new voter starts as a non-voter, and is promoted once it has
// caught up.
type JoinResult struct {
	NodeID   string `json:"node_id"`
	PeerAddr string `json:"peer_addr"`
	URL      string `json:"url"`
	Voter    bool   `json:"voter"`   // whether the member votes at present
	Changed  bool   `json:"changed"` // whether this request changed anything
}

// joinCall is a join request between replicas.
type joinCall struct {
	JoinRequest
	// KeepVote makes the request update only the member's addresses, not its voter status.
	KeepVote bool `json:"keep_vote"`
	Passed   bool `json:"passed"` // already forwarded once; must not be forwarded again
}

// Join implements cluster.Node.Join, which documents the behavior.
func (m *Membership) Join(ctx context.Context, r JoinRequest) (JoinResult, error) {
	// A replica responds on its REST port before it has opened its log and its peer port. A script that has waited for
	// /healthz would lose that race.
	giveUp := time.Now().Add(startupGrace)
	for {
		result, err := m.joinAs(ctx, joinCall{JoinRequest: r})
		if !errors.Is(err, syscall.ECONNREFUSED) || time.Now().After(giveUp) || !backoff.Sleep(ctx, startupGrace/20) {
			return result, err
		}
	}
}

// startupGrace is how long a join request waits for the new replica's peer port to open.
const startupGrace = 2 * time.Second

func (m *Membership) joinAs(ctx context.Context, r joinCall) (JoinResult, error) {
	if err := r.check(); err != nil {
		return JoinResult{}, fmt.Errorf("join: %w", err)
	}
	var result JoinResult // valid only if runChange returns nil; may be written later otherwise
	err := m.runChange(ctx, func(ctx context.Context) (err error) {
		result, err = m.join(ctx, r)
		return err
	})
	if err != nil {
		return JoinResult{}, fmt.Errorf("join of node %q at %s: %w", r.NodeID, r.PeerAddr, err)
	}
	return result, nil
}

func (r JoinRequest) check() error {
	if !disk.IDPattern.MatchString(r.NodeID) {
		return conflict("node id %.80q: want 1 to 64 letters, digits, dots, dashes or underscores", r.NodeID)
	}
	host, port, err := net.SplitHostPort(r.PeerAddr)
	if err != nil || loopback.IsWildcard(host) || port == "" || port == "0" || len(r.PeerAddr) > peer.MaxAddr {
		return peer.Errorf(peer.ErrUnreachable,
			"peer address %.80q of node %q: want a host:port that every replica can dial", r.PeerAddr, r.NodeID)
	}
	if len(r.URL) > fsm.MaxName {
		return conflict("REST URL of %d bytes of node %q: want at most %d", len(r.URL), r.NodeID, fsm.MaxName)
	}
	return nil
}

// requestJoin sends a join request to members, one after the other, until one accepts it. They
// forward it to the leader.
func (m *Membership) requestJoin(ctx context.Context, through []peer.Target, r joinCall) error {
	var errs []error
	for _, to := range through {
		err := m.call(ctx, changeTimeout, to, peer.PathJoin, r, nil)
		if err == nil {
			return nil
		}
		errs = append(errs, fmt.Errorf("node %q: %w", to.ID, err))
	}
	return errors.Join(errs...)
}

// handleJoin handles another replica's join request. A follower forwards the request to the leader, at most once.
func (m *Membership) handleJoin(ctx context.Context, _ peer.Identity, c joinCall) (JoinResult, error) {
	if m.Cluster.ID() == "" {
		return JoinResult{}, m.Waiting()
	}
	result, err := m.joinAs(ctx, c)
	if other, ok := errors.AsType[*peer.NotLeaderError](err); ok && !c.Passed {
		if s, ok := Find(m.configuration(), other.Leader.NodeID); ok {
			c.Passed = true
			err = m.Port.CallJSON(ctx, m.Target(s), peer.PathJoin, c, &result)
		}
	}
	return result, err
}

// join adds a replica or updates its addresses. It runs on the goroutine that serializes membership changes.
func (m *Membership) join(ctx context.Context, r joinCall) (JoinResult, error) {
	conf := m.configuration()
	known, isMember := Find(conf, r.NodeID)
	id := raft.ServerID(r.NodeID)
	addr := raft.ServerAddress(r.PeerAddr)
	desired := m.Record(r.NodeID)
	if r.KeepVote {
		r.Voter = desired.Voter
	}
	desired = registry.Member{
		NodeID: r.NodeID, PeerAddr: r.PeerAddr, URL: cmp.Or(r.URL, desired.URL),
		Voter: r.Voter || IsVoter(conf, r.NodeID),
	}
	changed := false

	if self := m.Identity(); r.NodeID == self.NodeID {
		if r.PeerAddr != self.PeerAddr {
			return JoinResult{}, conflict("that node is the leader and its peer address is %s; "+
				"a new replica needs a node id of its own; "+
				"to change the address, restart that node with a different --peer-advertise", self.PeerAddr)
		}
		return m.recordMember(ctx, desired, changed)
	}
	at := peer.Target{ID: r.NodeID, Addr: r.PeerAddr}
	description, err := m.Describe(ctx, at)
	if err != nil {
		if isMember && known.Address == addr {
			return m.recordMember(ctx, desired, changed) // a member that does not respond now
		}
		return JoinResult{}, explainJoinError(r.NodeID, err)
	}
	if err := m.checkJoiner(ctx, conf, at, description); err != nil {
		return JoinResult{}, err
	}
	desired.URL = cmp.Or(description.URL, desired.URL)
	empty := description.ClusterID == ""
	if other, ok := findAt(conf, r.PeerAddr); ok && string(other.ID) != r.NodeID {
		if isMember { // both have moved
			err = m.freeAddress(ctx, other.Address, r.NodeID)
		} else { // no replica can reach the old member there any more
			m.Log.Info("member address taken over by a joining node; removing the old member",
				"node", string(other.ID), "peer", r.PeerAddr, "new_node", r.NodeID)
			err = m.removeServer(ctx, conf, other, false)
		}
		if err != nil {
			return JoinResult{}, fmt.Errorf("the address belongs to node %q, which must be removed first: %w",
				other.ID, err)
		}
		conf = m.configuration()
		changed = true
	}
	if empty && isMember && known.Suffrage == raft.Voter {
		// The replica has lost its vote and its log, so it must not count toward the quorum until it has caught up.
		m.Log.Warn("voter restarted with an empty data directory; removing and re-adding the member",
			"node", r.NodeID)
		if err := m.removeServer(ctx, conf, known, false); err != nil {
			return JoinResult{}, fmt.Errorf("the node has lost its data and must be removed first: %w", err)
		}
		isMember = false
		changed = true
		desired.Voter = true
	}
	if empty {
		if err := m.notifyAdded(ctx, at); err != nil {
			return JoinResult{}, explainJoinError(r.NodeID, err)
		}
	}
	// Write the state first, so that any leader can look up the intended voter status of every member in the
	// configuration.
	result, err := m.recordMember(ctx, desired, changed)
	isConfigured := isMember && known.Address == addr
	if err != nil || isConfigured {
		return result, err
	}
	if err := m.addNonvoter(ctx, id, addr); err != nil {
		return JoinResult{}, err
	}
	m.Log.Info("member added or updated", "node", r.NodeID, "peer", r.PeerAddr, "url", desired.URL)
	return m.recordMember(ctx, desired, true)
}

// checkJoiner returns an error if the replica that has responded at an address with this description must not join.
func (m *Membership) checkJoiner(ctx context.Context, conf raft.Configuration, at peer.Target, d Description) error {
	readableLevel := max(d.Reads, registry.Level1)
	level := m.Level()
	if readableLevel < level {
		return conflict("the node supports format levels up to %d, and this cluster writes level %d: "+
			"start it with the release that this cluster runs", readableLevel, level)
	}
	empty := d.ClusterID == ""
	if err := m.CheckState(); empty && err != nil {
		return conflict("%v, and an empty replica would only copy the leader; "+
			"see docs/runbook.md#kvctrlstatediverged", err)
	}
	known, isMember := Find(conf, at.ID)
	switch {
	case !empty && d.ClusterID != m.Cluster.ID():
		return conflict("the node is in cluster %q, and this is cluster %q; %s",
			d.ClusterID, m.Cluster.ID(), startEmptyAdvice)
	case !isMember && d.WasMember:
		return fmt.Errorf("%w and still has its old data: %s", peer.ErrRemoved, startEmptyAdvice)
	case isMember && string(known.Address) != at.Addr:
		if err := m.checkMoved(ctx, known, d); err != nil {
			return err
		}
	}
	if !empty {
		return nil
	}
	if err := m.checkAuthenticates(d); err != nil {
		return err
	}
	return m.checkReachableFrom(ctx, at)
}

// recordMember writes the member to the replicated state, and returns the member's current status.
func (m *Membership) recordMember(ctx context.Context, r registry.Member, changed bool) (JoinResult, error) {
	if m.Record(r.NodeID) != r {
		if err := m.propose(ctx, fsm.EncodeSetMember(r)); err != nil {
			return JoinResult{}, fmt.Errorf("record the node's addresses: %w", err)
		}
		changed = true
	}
	votes := IsVoter(m.configuration(), r.NodeID)
	return JoinResult{NodeID: r.NodeID, PeerAddr: r.PeerAddr, URL: r.URL, Voter: votes, Changed: changed}, nil
}

// explainJoinError adds a remedy to an error from contacting the joining replica.
func explainJoinError(nodeID string, err error) error {
	refused, ok := errors.AsType[*peer.Rejection](err)
	switch {
	case ok && refused.Code == peer.WrongCluster:
		return conflict("%w; %s", refused, startEmptyAdvice)
	case ok && refused.Code == peer.WrongNode:
		return peer.Errorf(peer.ErrUnreachable, "the replica at that address is node %q, not %q; "+
			"correct the id or the address", refused.NodeID, nodeID)
	case ok && refused.Code == peer.SameNode:
		return conflict("%w; give the new one a different --node-id and an empty --data-dir", refused)
	case errors.Is(err, peer.ErrConflict):
		return err
	case !errors.Is(err, peer.ErrUnreachable):
		err = fmt.Errorf("%w: %w", peer.ErrUnreachable, err)
	}
	return fmt.Errorf("%w; check that it is running, that this is its peer port (--peer-addr) rather than its REST "+
		"port, and that other replicas can reach this address (--peer-advertise)", err)
}

// pathAdded is the peer route that notifies an empty replica that the cluster has added it. The replica then accepts
// the leader's entries.
const pathAdded = peer.PathFound + "admit"

func (m *Membership) notifyAdded(ctx context.Context, to peer.Target) error {
	return m.call(ctx, describeTimeout, to, pathAdded, attemptCall{m.Cluster.ID()}, nil)
}

// handleAdded makes this replica accept a cluster's leader. The cluster must be the one that this replica asked to
// join, or any cluster if the replica was started without --join. An empty replica with a voter's ID must not
// participate until the leader has removed its old vote.
func (m *Membership) handleAdded(_ context.Context, from peer.Identity, c attemptCall) (none, error) {
	s := &m.search
	s.mu.Lock()
	defer s.mu.Unlock()
	switch own := m.Cluster.ID(); {
	case own == c.Cluster:
		return none{}, nil
	case own != "" || from.ClusterID != c.Cluster:
		return none{}, conflict("this node is in cluster %q; %s", own, startEmptyAdvice)
	case s.attempt != nil && s.attempt.Cluster != c.Cluster:
		return none{},
			conflict("this node has already agreed to bootstrap a cluster with node %q; %s",
				s.attempt.Founder().NodeID, startEmptyAdvice)
	case len(m.JoinURLs) > 0 && s.requestedCluster != c.Cluster:
		return none{}, conflict("this node was started with --join and has not requested to join cluster %q; "+
			"start it with --bootstrap-expect 0 and without --join, or list replicas of that cluster in --join",
			c.Cluster)
	case !m.Cluster.Expect(c.Cluster):
		return none{}, conflict("this node is now in cluster %q; %s", m.Cluster.ID(), startEmptyAdvice)
	}
	return none{}, nil
}
