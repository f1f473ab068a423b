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

// announce tells the cluster the current addresses of this member. It uses the same
// request with which an empty replica joins.
func (m *Membership) announce(ctx context.Context) {
	_, leader := m.Raft().LeaderWithID()
	if string(leader) == m.NodeID {
		return // fixAddress does it
	}
	conf, self := m.configuration(), m.Identity()
	listed, _ := Find(conf, m.NodeID)
	known := m.Record(m.NodeID)
	want := registry.Member{
		NodeID: m.NodeID, PeerAddr: self.PeerAddr, URL: m.URL, Voter: known.Voter || listed.Suffrage == raft.Voter,
	}
	if string(listed.Address) == want.PeerAddr && (m.Members == nil || known == want || leader == "") {
		return // also if a new member waits for the entry that names it
	}
	// KeepVote: the entry that says whether this node is to vote may not be applied here
	// yet.
	call := joinCall{JoinRequest: JoinRequest{m.NodeID, want.PeerAddr, want.URL, want.Voter}, KeepVote: true}
	// If no leader is known, ask all members: there may be one that cannot reach this
	// node at its old address.
	var targets []peer.Target
	for _, s := range conf.Servers {
		if string(s.ID) != m.NodeID && (leader == "" || s.ID == leader) {
			targets = append(targets, m.Target(s))
		}
	}
	rand.Shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })
	if err := m.requestJoin(ctx, targets, call); err != nil {
		m.limits.Log(m.Log.Warn, "announce", "cannot announce this replica's addresses to the cluster; will retry",
			"node", m.NodeID, "peer", want.PeerAddr, "known_peer", string(listed.Address),
			"url", want.URL, "known_url", known.URL, "error", err)
	}
}

// fixAddress records the current address of this replica, which leads, in raft's
// configuration, and its address and URL in the state.
func (m *Membership) fixAddress(ctx context.Context) error {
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

// movedPort is the port of a member whose address belongs to another member now. It
// cannot be dialled.
const movedPort = "moved"

// freeAddress gives the member that the configuration has at an address another one, which
// cannot be dialled, because this address belongs to another member now. It returns nil if
// nobody is in the way. The member gets its own address back, or a new one, when it
// announces it.
func (m *Membership) freeAddress(ctx context.Context, addr raft.ServerAddress, by string) error {
	old, ok := findAt(m.configuration(), string(addr))
	if !ok || string(old.ID) == by {
		return nil
	}
	m.Log.Info("member address taken over by another member",
		"node", string(old.ID), "peer", string(addr), "new_node", by)
	return m.addNonvoter(ctx, old.ID, raft.ServerAddress(net.JoinHostPort(string(old.ID), movedPort)))
}

// movedAway returns an error if a member's old address still responds under its id, from
// a process other than the one at the new address.
func (m *Membership) movedAway(ctx context.Context, known raft.Server, run string) error {
	there, err := m.Describe(ctx, peer.Target{ID: string(known.ID), Addr: string(known.Address)})
	if err != nil || there.Run == run {
		return nil
	}
	return conflict(
		"node %q is still running at %s: stop it first, or give the new node a different --node-id",
		known.ID, known.Address)
}
