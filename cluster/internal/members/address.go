package members

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// announce sends this member's current addresses to the cluster, as a join request.
func (m *Membership) announce(ctx context.Context) {
	_, leader := m.Raft().LeaderWithID()
	if string(leader) == m.NodeID {
		return // The leader records its own address in recordOwnAddress.
	}
	conf := m.configuration()
	self := m.Identity()
	listed, _ := Find(conf, m.NodeID)
	known := m.Record(m.NodeID)
	want := registry.Member{
		NodeID: m.NodeID, PeerAddr: self.PeerAddr, URL: m.URL, Voter: known.Voter || listed.Suffrage == raft.Voter,
	}
	hasNothingToRecord := known == want || leader == ""
	if string(listed.Address) == want.PeerAddr && hasNothingToRecord {
		return // A new member may still be waiting for the entry that lists it.
	}
	// KeepVote is set because the entry that decides whether this node votes may not be applied here yet.
	call := joinCall{JoinRequest: JoinRequest{m.NodeID, want.PeerAddr, want.URL, want.Voter}, KeepVote: true}
	// If no leader is known, ask all members: there may be one that cannot reach this
	// node at its old address.
	var targets []peer.Target
	for _, s := range conf.Servers {
		mayBeLeader := leader == "" || s.ID == leader
		if string(s.ID) != m.NodeID && mayBeLeader {
			targets = append(targets, m.Target(s))
		}
	}
	rand.Shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })
	if err := m.requestJoin(ctx, targets, call); err != nil {
		m.logLimit.Log(m.Log.Warn, "announce", "cannot announce this replica's addresses to the cluster; will retry",
			"node", m.NodeID, "peer", want.PeerAddr, "known_peer", string(listed.Address),
			"url", want.URL, "known_url", known.URL, "error", err)
	}
}

// recordOwnAddress runs on the leader. It writes the leader's current peer address to the Raft configuration, and its
// address and URL to the replicated state.
func (m *Membership) recordOwnAddress(ctx context.Context) error {
	addr := raft.ServerAddress(m.Port.Addr().String())
	if s, ok := Find(m.configuration(), m.NodeID); ok && s.Address != addr {
		m.Log.Info("member address changed", "node", m.NodeID, "from", string(s.Address), "to", string(addr))
		if err := m.freeAddress(ctx, addr, m.NodeID); err != nil {
			return err
		}
		if err := m.addVoter(ctx, s.ID, addr); err != nil {
			return fmt.Errorf("change the address of node %q to %s: %w", m.NodeID, addr, err)
		}
	}
	self := registry.Member{NodeID: m.NodeID, PeerAddr: string(addr), URL: m.URL, Voter: true}
	if m.Record(m.NodeID) == self {
		return nil
	}
	if err := m.Propose(ctx, fsm.EncodeSetMember(self)); err != nil {
		return fmt.Errorf("announce node %q: %w", m.NodeID, err)
	}
	return nil
}

// movedPort is the placeholder port of a member whose address another member has taken over. It cannot be dialed.
const movedPort = "moved"

// freeAddress makes addr available to the member with the ID newOwner. If the configuration assigns addr to a different
// member, freeAddress gives that member a placeholder address with movedPort. The displaced member gets a real address
// again when it announces one.
func (m *Membership) freeAddress(ctx context.Context, addr raft.ServerAddress, newOwner string) error {
	old, ok := findAt(m.configuration(), string(addr))
	if !ok || string(old.ID) == newOwner {
		return nil
	}
	m.Log.Info("member address taken over by another member",
		"node", string(old.ID), "peer", string(addr), "new_node", newOwner)
	return m.addNonvoter(ctx, old.ID, raft.ServerAddress(net.JoinHostPort(string(old.ID), movedPort)))
}

// checkMoved returns an error unless the described process may take over from the member at its old address. An empty
// replica may, because it replaces the member and gets its data anew.
func (m *Membership) checkMoved(ctx context.Context, known raft.Server, moved Description) error {
	old, err := m.Describe(ctx, peer.Target{ID: string(known.ID), Addr: string(known.Address)})
	if err == nil && old.Run != moved.Run {
		return conflict(
			"node %q is still running at %s: stop it first, or give the new node a different --node-id "+
				"and an empty --data-dir",
			known.ID, known.Address)
	}
	if err == nil || moved.ClusterID == "" {
		return nil
	}
	if err := m.checkCurrent(known, peer.Claim{Identity: moved.Identity, Process: moved.process()}); err != nil {
		return conflict("%v, so this data directory is an older copy: %s", err, startEmptyAdvice)
	}
	return nil
}
