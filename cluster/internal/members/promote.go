package members

import (
	"cmp"
	"context"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// A non-voter becomes a voter once it has been within promoteLag entries of the leader
// for promoteAfter, because a voter that is behind delays every commit.
const (
	promoteLag   = 250
	promoteAfter = 3 * time.Second
)

// promoteLearners makes members voters that are to vote and have caught up, until ctx ends.
func (m *Membership) promoteLearners(ctx context.Context) {
	near := map[raft.Server]time.Time{} // since when
	for backoff.Sleep(ctx, checkTick) {
		var learners []raft.Server
		for _, s := range m.configuration().Servers {
			if s.Suffrage != raft.Voter && m.Record(string(s.ID)).Voter {
				learners = append(learners, s)
			}
		}
		before, now := near, time.Now()
		near = map[raft.Server]time.Time{}
		for i, caughtUp := range AskAll(learners, func(s raft.Server) bool { return m.caughtUp(ctx, s) }) {
			if !caughtUp {
				continue
			}
			s := learners[i]
			near[s] = cmp.Or(before[s], now)
			if now.Sub(near[s]) < promoteAfter {
				continue
			}
			if err := m.change(ctx, func(ctx context.Context) error { return m.promote(ctx, s) }); err != nil {
				m.Log.Warn("cannot promote member to voter; will retry",
					"node", string(s.ID), "error", err)
			}
		}
	}
}

// caughtUp reports whether a member has nearly caught up. A member that does not know yet
// that it was added is told again.
func (m *Membership) caughtUp(ctx context.Context, s raft.Server) bool {
	if lag, known := m.Lag(string(s.ID)); known {
		return lag <= promoteLag
	}
	to := m.Target(s)
	if there, err := m.Describe(ctx, to); err == nil && there.ClusterID == "" {
		if err := m.notifyAdded(ctx, to); err != nil {
			m.Log.Debug("cannot notify a new member that it was added to the cluster; "+
				"Raft log replication to the member is delayed",
				"node", to.ID, "error", err)
		}
	}
	return false
}

// promote makes a member a voter, if its configuration has not changed since it was
// checked.
func (m *Membership) promote(ctx context.Context, s raft.Server) error {
	if now, ok := Find(m.configuration(), string(s.ID)); !ok || now != s || !m.Record(string(s.ID)).Voter {
		return nil
	}
	if err := m.addVoter(ctx, s.ID, s.Address); err != nil {
		return err
	}
	m.Log.Info("member promoted to voter", "node", string(s.ID))
	return nil
}

// forgetRemoved removes members from the state that are not in the configuration,
// because their removal was interrupted.
func (m *Membership) forgetRemoved(ctx context.Context) error {
	conf := m.configuration()
	for _, r := range m.recorded() {
		if _, ok := Find(conf, r.NodeID); ok {
			continue
		}
		if err := m.forget(ctx, r.NodeID); err != nil {
			return err
		}
	}
	return nil
}

// forget removes a member from the state.
func (m *Membership) forget(ctx context.Context, nodeID string) error {
	if m.Members != nil && m.Record(nodeID).NodeID == "" {
		return nil
	}
	return m.Propose(ctx, fsm.EncodeRemoveMember(nodeID))
}
