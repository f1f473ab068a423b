package members

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

const (
	// MemberFile marks the data directory of a replica whose membership was confirmed. Without the marker, the entry
	// that added the replica may have been lost with its leader. A replica that the next leader does not know has then
	// not been removed, and requests to join again.
	MemberFile = "member"
)

// removedError is the error for the data directory of a removed replica.
func removedError(dir, node, mark string) error {
	return fmt.Errorf("%w: node %q, data directory %q (%s); to run it again as a new member, move this directory away "+
		"and start with an empty --data-dir and --join", peer.ErrRemoved, node, dir, mark)
}

// CheckNotRemoved returns an error if the data directory belongs to a removed replica, or is a copy.
func CheckNotRemoved(files Files, dir, node string) error {
	if mark, err := files.Read(disk.CopiedFile); err != nil {
		return err
	} else if mark != "" {
		return copiedError(dir, node, mark)
	}
	mark, err := files.Read(disk.RemovedFile)
	if err != nil || mark == "" {
		return err
	}
	return removedError(dir, node, mark)
}

// pathRemoved is the peer route that notifies a replica of its removal.
const pathRemoved = "/cluster/removed"

type removedCall struct {
	Term uint64 `json:"term"` // the sending leader's term
}

// notifyRemoved notifies a replica of its removal, on a best-effort basis. A replica that misses the notification
// learns of the removal through queryMembership.
func (m *Membership) notifyRemoved(ctx context.Context, gone raft.Server) {
	err := m.call(ctx, time.Second, m.Target(gone), pathRemoved, removedCall{m.Raft().CurrentTerm()}, nil)
	if err != nil {
		m.Log.Debug("cannot notify a replica of its removal from the cluster; "+
			"the replica will detect the removal by polling",
			"node", string(gone.ID), "error", err)
	}
}

// handleRemoved stops this replica, unless the sending leader's term is older than this replica's term.
func (m *Membership) handleRemoved(_ context.Context, from peer.Identity, c removedCall) (none, error) {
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
	m.Fail(errors.Join(removedError(m.DataDir, m.NodeID, mark), m.Files.Write(disk.RemovedFile, mark)))
}

// needsJoin queries the leader for this replica's membership, and reports whether the replica must send a join request.
// If the replica was a member and has been removed, needsJoin stops the replica.
func (m *Membership) needsJoin(ctx context.Context) bool {
	s, by, ok := m.queryMembership(ctx)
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

// queryMembership asks the other replicas whether this replica is a member. It returns the first response from an
// established leader whose term is at least this replica's term, because such a leader's configuration includes
// everything committed earlier. ok is false if there is no such response.
//
// The query is needed because Raft stops sending to a removed replica. The replica may never receive the entry that
// removed it, or never learn that the entry was committed.
func (m *Membership) queryMembership(ctx context.Context) (s membershipStatus, by string, ok bool) {
	term := m.Raft().CurrentTerm()
	asked := map[peer.Target]bool{}
	ask := m.knownPeers()
	for i := 0; i < len(ask) && i < MaxJoin && ctx.Err() == nil; i++ {
		asked[ask[i]] = true
		var s membershipStatus
		switch err := m.call(ctx, describeTimeout, ask[i], pathMember, nil, &s); {
		case err != nil:
		case s.Leading && s.Term >= term:
			return s, ask[i].ID, true
		case s.LeaderID != "" && s.LeaderID != m.NodeID:
			if to := (peer.Target{ID: s.LeaderID, Addr: s.LeaderAddr}); !asked[to] {
				ask = append(ask, to)
			}
		}
	}
	return membershipStatus{}, "", false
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

// knownPeers returns the other replicas whose addresses this replica knows.
func (m *Membership) knownPeers() []peer.Target {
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
	for _, r := range m.Members() {
		add(peer.Target{ID: r.NodeID, Addr: r.PeerAddr})
	}
	if a := m.preparedAttempt(); a != nil {
		for _, o := range a.Nodes {
			add(o.Target())
		}
	}
	return out
}

// ContactOthers connects to the other replicas and ignores their responses. The connection makes the leader resume
// replication immediately instead of after its retry delay of at least 250 ms.
func (m *Membership) ContactOthers(ctx context.Context) {
	parallel.Map(m.knownPeers(), func(to peer.Target) error {
		_, err := m.Describe(ctx, to)
		return err
	})
}
