package members

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// pathLeave is the peer route by which a former leader asks its successor to remove it.
const pathLeave = "/cluster/leave"

// Leave implements cluster.Node.Leave, which documents the behavior.
func (m *Membership) Leave(ctx context.Context, nodeID string, force bool) (err error) {
	if _, leads := m.Leads(); nodeID == m.NodeID && leads {
		err = m.removeSelf(ctx, force)
	} else {
		err = m.leave(ctx, nodeID, force)
	}
	if err != nil {
		return fmt.Errorf("leave of node %.80q: %w", nodeID, err)
	}
	return nil
}

// leave removes a member other than this replica, and notifies it. The notification is part of the change, so it is
// sent even if the caller has stopped waiting.
func (m *Membership) leave(ctx context.Context, nodeID string, force bool) error {
	return m.runChange(ctx, func(ctx context.Context) error {
		conf := m.configuration()
		s, ok := Find(conf, nodeID)
		switch {
		case !ok:
			return fmt.Errorf("%w: the members are %s", peer.ErrUnknownNode, IDs(conf))
		case nodeID == m.NodeID:
			return fmt.Errorf("%w: the node has just become the leader: send the request again", peer.ErrBusy)
		}
		if err := m.removeServer(ctx, conf, s, force); err != nil {
			return err
		}
		m.notifyRemoved(ctx, s)
		// The member is gone, so the leave has succeeded. finishInterruptedRemovals repeats this step if it fails.
		if err := m.deleteRecord(ctx, nodeID); err != nil {
			m.Log.Info("cannot delete the metadata of the removed member yet; the leader will retry",
				"node", nodeID, "error", err)
		}
		return nil
	})
}

// removeServer removes a member from raft's configuration, if the quorum allows it.
func (m *Membership) removeServer(ctx context.Context, conf raft.Configuration, s raft.Server, force bool) error {
	if string(s.ID) == m.NodeID {
		return conflict("node %q is the leader", m.NodeID)
	}
	if err := m.checkQuorumWithout(ctx, conf, s, force); err != nil {
		return err
	}
	err := m.reconfigure(ctx, func() raft.IndexFuture { return m.Raft().RemoveServer(s.ID, 0, m.LeaderWait) })
	if err == nil {
		m.Log.Info("member removed", "node", string(s.ID), "peer", string(s.Address))
	}
	return err
}

// checkQuorumWithout returns ErrQuorum if the voters that respond would not be a majority of
// the voters that remain without s.
func (m *Membership) checkQuorumWithout(ctx context.Context, conf raft.Configuration, s raft.Server, force bool) error {
	if s.Suffrage != raft.Voter {
		return nil
	}
	rest := OtherVoters(conf, string(s.ID))
	if len(rest) == 0 {
		return fmt.Errorf("%w: node %q is the last voter: add another one first, or simply stop it",
			peer.ErrQuorum, s.ID)
	}
	if force {
		return nil
	}
	var silent []string
	for i, err := range parallel.Map(rest, func(o raft.Server) error { return m.Ping(ctx, o) }) {
		if err != nil {
			silent = append(silent, fmt.Sprintf("%q at %s", rest[i].ID, rest[i].Address))
		}
	}
	healthy := len(rest) - len(silent)
	need := len(rest)/2 + 1
	if healthy < need {
		return fmt.Errorf("%w: of the %d voters that remain without node %q, %d must be reachable, but only %d are; "+
			"unreachable: %s: restart them, remove them first, or use kvctrld leave --force, after which writes "+
			"fail until they return",
			peer.ErrQuorum, len(rest), s.ID, need, healthy, strings.Join(silent, ", "))
	}
	return nil
}

// removeSelf removes the leader from the cluster. It transfers leadership, and asks the new leader to remove this
// replica.
func (m *Membership) removeSelf(ctx context.Context, force bool) error {
	ctx, cancel := context.WithTimeoutCause(ctx, changeTimeout,
		fmt.Errorf("%w: the node was not removed within %v: send the request again", peer.ErrUnknownOutcome,
			changeTimeout))
	defer cancel()
	conf := m.configuration()
	self, ok := Find(conf, m.NodeID)
	if !ok {
		return peer.ErrUnknownNode
	}
	if err := m.checkQuorumWithout(ctx, conf, self, force); err != nil {
		return err
	}
	if err := m.HandOver(ctx); err != nil {
		return fmt.Errorf("the node is the leader, and the leadership transfer failed: %w", err)
	}
	for {
		id, _, changed := m.View()
		leader, ok := Find(m.configuration(), id)
		var again <-chan time.Time
		if ok && id != m.NodeID {
			err := m.Port.CallJSON(ctx, m.Target(leader), pathLeave, leaveCall{m.NodeID, force}, nil)
			switch {
			case err == nil, errors.Is(err, peer.ErrUnknownNode): // removed by an earlier request
				return nil
			case errors.Is(err, peer.ErrQuorum):
				return err
			}
			again = time.After(m.LeaderWait / 10)
		}
		select {
		case <-changed:
		case <-again:
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-m.Stopping():
			return peer.Unknown(peer.ErrStopped)
		}
	}
}

// leaveCall is a Leave request between replicas.
type leaveCall struct {
	NodeID string `json:"node_id"`
	Force  bool   `json:"force"`
}

func (m *Membership) handleLeave(ctx context.Context, _ peer.Identity, c leaveCall) (none, error) {
	if err := m.leave(ctx, c.NodeID, c.Force); err != nil {
		return none{}, fmt.Errorf("leave of node %.80q: %w", c.NodeID, err)
	}
	return none{}, nil
}
