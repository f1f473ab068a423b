package members

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

const (
	// removedFile marks the data directory of a replica that was removed from its cluster.
	removedFile = "removed"
	// MemberFile marks the data directory of a replica that has certainly been a member. A
	// replica may have been about to become one by an entry that was lost with its leader.
	// If the next leader does not know that replica, it was not removed, and asks to join
	// again.
	MemberFile = "member"
)

// removedError is the error for the data directory of a removed replica.
func removedError(dir, node, mark string) error {
	return fmt.Errorf("%w: node %q, data directory %q (%s); to run it again as a new member, move this directory away "+
		"and start with an empty --data-dir and --join", peer.ErrRemoved, node, dir, mark)
}

// NotRemoved returns an error for the data directory of a removed replica.
func NotRemoved(files Files, dir, node string) error {
	mark, err := files.Read(removedFile)
	if err != nil || mark == "" {
		return err
	}
	return removedError(dir, node, mark)
}

// pathRemoved tells a replica that it was removed.
const pathRemoved = "/cluster/removed"

type removedCall struct {
	Term uint64 `json:"term"` // of the leader that sends this
}

// notifyRemoved tells a replica that it was removed, if it can be reached. Otherwise it
// will ask.
func (m *Membership) notifyRemoved(ctx context.Context, gone raft.Server) {
	err := m.ask(ctx, time.Second, m.Target(gone), pathRemoved, removedCall{m.Raft().CurrentTerm()}, nil)
	if err != nil {
		m.Log.Debug("cannot notify a replica of its removal from the cluster; "+
			"the replica will detect the removal by polling",
			"node", string(gone.ID), "error", err)
	}
}

// answerRemoved accepts the message if the leader's term is no older than this replica's.
func (m *Membership) answerRemoved(_ context.Context, from peer.Identity, c removedCall) (none, error) {
	if term := m.Raft().CurrentTerm(); c.Term < term {
		return none{}, conflict("the message is from term %d, and the current term is %d", c.Term, term)
	}
	m.stopRemoved(from.NodeID, c.Term)
	return none{}, nil
}

// stopRemoved marks the data directory as removed and stops this replica.
func (m *Membership) stopRemoved(by string, term uint64) {
	mark := fmt.Sprintf("reported by node %q, the leader of term %d of cluster %q, on %s",
		by, term, m.Cluster.ID(), time.Now().UTC().Format(time.RFC3339))
	m.Fail(errors.Join(removedError(m.DataDir, m.NodeID, mark), m.Files.Write(removedFile, mark)))
}

// mustJoin asks the leader whether this replica is a member, and reports whether it has to ask to
// join (again). If it was a member and is no longer one, it stops.
func (m *Membership) mustJoin(ctx context.Context) bool {
	s, by, ok := m.askIfMember(ctx)
	switch {
	case !ok:
		return len(m.configuration().Servers) == 0
	case s.Certain:
		m.markMember()
	case !s.Member && m.wasMember.Load():
		m.stopRemoved(by, s.Term)
	case !s.Member:
		return true
	}
	return false
}

// askIfMember asks the other replicas whether this one is a member. It returns the first
// answer from a leader whose term has begun and is no older than this replica's, because
// that leader's configuration includes everything committed before. It returns false if
// there is no such answer.
//
// This is needed because raft stops sending to a removed replica, which may never receive
// the entry that removed it, or never learn that it was committed.
func (m *Membership) askIfMember(ctx context.Context) (s memberAnswer, by string, ok bool) {
	term := m.Raft().CurrentTerm()
	asked := map[peer.Target]bool{}
	ask := m.others()
	for i := 0; i < len(ask) && i < MaxJoin && ctx.Err() == nil; i++ {
		asked[ask[i]] = true
		var s memberAnswer
		switch err := m.ask(ctx, describeTimeout, ask[i], pathMember, nil, &s); {
		case err != nil:
		case s.Leading && s.Term >= term:
			return s, ask[i].ID, true
		case s.LeaderID != "" && s.LeaderID != m.NodeID:
			if to := (peer.Target{ID: s.LeaderID, Addr: s.LeaderAddr}); !asked[to] {
				ask = append(ask, to)
			}
		}
	}
	return memberAnswer{}, "", false
}

// markMember records that this replica is certainly a member.
func (m *Membership) markMember() {
	if m.wasMember.Load() {
		return
	}
	if err := m.Files.Write(MemberFile, m.Cluster.ID()); err != nil {
		m.Log.Warn("cannot write the marker file in the data directory that records that this replica has "+
			"joined the cluster",
			"error", err)
		return
	}
	m.wasMember.Store(true)
}

// others returns the replicas that this one can ask.
func (m *Membership) others() []peer.Target {
	var out []peer.Target
	seen := map[string]bool{m.NodeID: true}
	add := func(t peer.Target) {
		if !seen[t.ID] {
			seen[t.ID] = true
			out = append(out, t)
		}
	}
	for _, s := range m.configuration().Servers {
		add(m.Target(s))
	}
	for _, r := range m.recorded() {
		add(peer.Target{ID: r.NodeID, Addr: r.PeerAddr})
	}
	if a := m.bound(); a != nil {
		for _, o := range a.Nodes {
			add(o.Target())
		}
	}
	return out
}

// ContactOthers connects to the other replicas. The leader then sends entries at once; by itself, it
// would try again within a quarter of a second or more. The answers do not matter.
func (m *Membership) ContactOthers(ctx context.Context) {
	AskAll(m.others(), func(to peer.Target) error {
		_, err := m.Describe(ctx, to)
		return err
	})
}
