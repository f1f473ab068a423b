package members

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/registry"
)

// Peer routes that return a replica's Description, and the membership status of the sender.
const (
	pathDescribe = peer.PathFound + "look"
	pathMember   = "/cluster/member"
)

// none is an empty request or response.
type none = struct{}

// call sends a JSON request to a replica and decodes the response, within the given timeout.
func (m *Membership) call(
	ctx context.Context, timeout time.Duration, to peer.Target, path string, request, response any,
) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return m.Port.CallJSON(ctx, to, path, request, response)
}

// conflict returns an error with the given message that matches peer.ErrConflict.
func conflict(format string, args ...any) error {
	return peer.Errorf(peer.ErrConflict, format, args...)
}

// Description is the identity and bootstrap state that a replica reports to its peers, even before it is in a cluster.
type Description struct {
	peer.Identity
	// Run is a random ID that changes with every process start. Two addresses with the same Run belong to one replica.
	Run string `json:"run"`
	// Progress is nil for releases before 0.5.
	Progress *peer.Progress `json:"progress,omitempty"`
	// Expect is the replica's --bootstrap-expect, or 0 if the replica does not bootstrap a cluster.
	Expect int `json:"expect"`
	// WasMember is true if the replica's membership in its cluster was confirmed at some time.
	WasMember bool `json:"was_member"`
	// NoVote is true if the replica joins as a non-voter. Such a replica does not count toward a bootstrap.
	NoVote bool `json:"no_vote,omitempty"`
	// Unauthenticated is true if the replica's clients need no credentials.
	Unauthenticated bool `json:"unauthenticated,omitempty"`
	// Sees lists the node IDs of the empty replicas that the replica's last discovery found.
	Sees []string `json:"sees"`
	// Reads is the newest format level that the replica can read. Release 0.1 omits it, and is refused.
	Reads int `json:"reads,omitempty"`
}

// process returns the described process. It is zero for releases before 0.5, like that of their hello.
func (d Description) process() peer.Process {
	if d.Progress == nil {
		return peer.Process{}
	}
	return peer.Process{Run: d.Run, Progress: *d.Progress}
}

// checkAuthenticates returns an error if the described replica would let clients bypass this replica's authentication.
// It is only for new members, so that a running cluster can turn authentication on or off one replica at a time.
func (m *Membership) checkAuthenticates(d Description) error {
	if d.Unauthenticated && !m.Unauthenticated {
		return conflict("node %q has no authentication, and would give every client full access to the cluster: "+
			"start it with the same --auth-file, API key or --tls-ca as the other replicas", d.NodeID)
	}
	return nil
}

// Describe requests a replica's Description.
func (m *Membership) Describe(ctx context.Context, at peer.Target) (r Description, err error) {
	err = m.call(ctx, describeTimeout, at, pathDescribe, nil, &r)
	return r, err
}

// Ping checks that a member responds and belongs to this cluster. The error names the member.
func (m *Membership) Ping(ctx context.Context, s raft.Server) error {
	if string(s.ID) == m.NodeID {
		return nil
	}
	description, err := m.Describe(ctx, m.Target(s))
	switch {
	case err != nil:
		return fmt.Errorf("node %q at %s (%w)", s.ID, s.Address, err)
	case description.ClusterID != m.Cluster.ID():
		return fmt.Errorf("node %q at %s (it is in cluster %q)", s.ID, s.Address, description.ClusterID)
	}
	return nil
}

func (m *Membership) handleDescribe(context.Context, peer.Identity, none) (Description, error) {
	r := Description{
		Identity: m.Identity(), Run: m.run, WasMember: m.wasMember.Load(), NoVote: m.NoVote,
		Reads: registry.NewestLevel, Progress: new(m.Progress()), Unauthenticated: m.Unauthenticated,
	}
	if len(m.JoinURLs) > 0 {
		r.Expect = m.Expect
	}
	m.search.mu.Lock()
	defer m.search.mu.Unlock()
	r.Sees = m.search.emptyPeers
	return r, nil
}

// membershipStatus is a replica's response to pathMember: its log position, and whether the sender is a member.
type membershipStatus struct {
	Term    uint64 `json:"term"`
	Applied uint64 `json:"applied"`
	Leading bool   `json:"leading"` // the responder is the leader and has applied the first entry of its term
	// Member is true if the responder's newest configuration, which may be uncommitted, lists the sender. Certain is
	// true if that configuration is committed.
	Member  bool `json:"member"`
	Certain bool `json:"settled"`
	// LeaderID and LeaderAddr identify the current leader. They are empty if the responder knows no leader.
	LeaderID   string `json:"leader_id"`
	LeaderAddr string `json:"leader_addr"`
}

func (m *Membership) handleMembershipStatus(ctx context.Context, from peer.Identity, _ none) (membershipStatus, error) {
	term, leads := m.Leads()
	conf := m.configuration()
	_, named := Find(conf, from.NodeID)
	a := membershipStatus{Term: m.Raft().CurrentTerm(), Applied: m.Applied(), Member: named}
	id, _, _ := m.View()
	if leader, ok := Find(conf, id); ok {
		a.LeaderID = string(leader.ID)
		a.LeaderAddr = string(leader.Address)
	}
	if !leads {
		return a, nil
	}
	// The configuration may be uncommitted. Committing a later entry of the same term commits it too.
	if err := m.Barrier(ctx); err != nil {
		return membershipStatus{}, err
	}
	if now, still := m.Leads(); still && now == term {
		a.Term = term
		a.Leading = true
		a.Certain = a.Member
	}
	return a, nil
}
