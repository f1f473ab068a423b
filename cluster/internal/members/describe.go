package members

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/registry"
)

// What replicas ask each other: who a replica is, and whether the one that asks is a member.
const (
	pathDescribe = peer.PathFound + "look"
	pathMember   = "/cluster/member"
)

// none is an empty question or answer.
type none = struct{}

// ask asks a replica something, for at most limit.
func (m *Membership) ask(
	ctx context.Context, limit time.Duration, to peer.Target, path string, question, answer any,
) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	return m.Port.Ask(ctx, to, path, question, answer)
}

// conflict returns an ErrConflict in its own words.
func conflict(format string, args ...any) error {
	return peer.Errorf(peer.ErrConflict, format, args...)
}

// Description is what a replica says about itself, also if it is in no cluster.
type Description struct {
	peer.Identity
	// Run is a random id of this run of the process: two addresses with the same Run lead
	// to the same replica.
	Run string `json:"run"`
	// Expect is the number of replicas with which it wants to form a cluster; 0 if it
	// forms none.
	Expect int `json:"expect"`
	// WasMember reports whether it has certainly been a member of its cluster.
	WasMember bool `json:"was_member"`
	// NoVote reports that it joins as a non-voter. Replicas that found a cluster do not
	// count it.
	NoVote bool `json:"no_vote,omitempty"`
	// Sees lists the empty replicas that its last discovery found.
	Sees []string `json:"sees"`
	// Reads is the newest format level that it can read. The first release does not say it.
	Reads int `json:"reads,omitempty"`
}

// Describe asks a replica for its description.
func (m *Membership) Describe(ctx context.Context, at peer.Target) (r Description, err error) {
	err = m.ask(ctx, describeTimeout, at, pathDescribe, nil, &r)
	return r, err
}

// Ping returns an error that names a member, unless it responds now and is in this cluster.
func (m *Membership) Ping(ctx context.Context, s raft.Server) error {
	if string(s.ID) == m.NodeID {
		return nil
	}
	there, err := m.Describe(ctx, m.Target(s))
	switch {
	case err != nil:
		return fmt.Errorf("node %q at %s (%w)", s.ID, s.Address, err)
	case there.ClusterID != m.Cluster.ID():
		return fmt.Errorf("node %q at %s (it is in cluster %q)", s.ID, s.Address, there.ClusterID)
	}
	return nil
}

func (m *Membership) handleDescribe(context.Context, peer.Identity, none) (Description, error) {
	r := Description{
		Identity: m.Identity(), Run: m.run, WasMember: m.wasMember.Load(), NoVote: m.NoVote,
		Reads: registry.NewestLevel,
	}
	if len(m.JoinURLs) > 0 {
		r.Expect = m.Expect
	}
	m.search.mu.Lock()
	defer m.search.mu.Unlock()
	r.Sees = m.search.sees
	return r, nil
}

// memberAnswer says how far a replica is, and whether the one that asks is a member.
type memberAnswer struct {
	Term    uint64 `json:"term"`
	Applied uint64 `json:"applied"`
	Leading bool   `json:"leading"` // it leads and its term has begun
	// Member reports that the sender is a member, or may be one once a pending change is
	// decided. Certain reports that it certainly is one.
	Member  bool `json:"member"`
	Certain bool `json:"settled"`
	// LeaderID and LeaderAddr name the leader to ask instead; empty if none is known.
	LeaderID   string `json:"leader_id"`
	LeaderAddr string `json:"leader_addr"`
}

func (m *Membership) answerMember(ctx context.Context, from peer.Identity, _ none) (memberAnswer, error) {
	term, leads := m.Leads()
	conf := m.configuration()
	_, named := Find(conf, from.NodeID)
	a := memberAnswer{Term: m.Raft().CurrentTerm(), Applied: m.Applied(), Member: named}
	id, _, _ := m.View()
	if leader, ok := Find(conf, id); ok {
		a.LeaderID, a.LeaderAddr = string(leader.ID), string(leader.Address)
	}
	if !leads {
		return a, nil
	}
	// The configuration may not be committed. It is once a later entry of the same term is.
	if err := m.Barrier(ctx); err != nil {
		return memberAnswer{}, err
	}
	if now, still := m.Leads(); still && now == term {
		a.Term, a.Leading, a.Certain = term, true, a.Member
	}
	return a, nil
}
