package members

import (
	"context"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// A non-voter becomes a voter once it has been within promoteLag entries of the leader for promoteAfter, because a
// voter that is behind delays every commit. A few entries can hold the whole state, so it must also have applied
// everything that the leader had at the start of that time.
const (
	promoteLag   = 250
	promoteAfter = 3 * time.Second
)

// catchUp is an uninterrupted period in which a non-voter has been within promoteLag entries of the leader.
type catchUp struct {
	began time.Time
	index uint64 // the leader's applied index at that time
}

// promoteLearners promotes the non-voters that joined as voters and have caught up, until ctx ends.
func (m *Membership) promoteLearners(ctx context.Context) {
	periods := map[raft.Server]catchUp{}
	for backoff.Sleep(ctx, memberCheckInterval) {
		var learners []raft.Server
		for _, s := range m.configuration().Servers {
			if s.Suffrage != raft.Voter && m.Record(string(s.ID)).Voter {
				learners = append(learners, s)
			}
		}
		before := periods
		now := time.Now()
		periods = map[raft.Server]catchUp{}
		for i, caughtUp := range parallel.Map(learners, func(s raft.Server) bool { return m.caughtUp(ctx, s) }) {
			if !caughtUp {
				continue
			}
			s := learners[i]
			period, continues := before[s]
			if !continues {
				period = catchUp{began: now, index: m.Applied()}
			}
			periods[s] = period
			if now.Sub(period.began) < promoteAfter {
				continue
			}
			if m.AppliedBy(string(s.ID)) < period.index {
				delete(periods, s) // The next period includes the entries that were committed meanwhile.
				continue
			}
			if err := m.runChange(ctx, func(ctx context.Context) error { return m.promote(ctx, s) }); err != nil {
				m.Log.Warn("cannot promote member to voter; will retry",
					"node", string(s.ID), "error", err)
			}
		}
	}
}

// caughtUp reports whether a member is within promoteLag entries of the leader. If the member does not know yet that it
// was added, caughtUp repeats the notification.
func (m *Membership) caughtUp(ctx context.Context, s raft.Server) bool {
	if lag, known := m.Lag(string(s.ID)); known {
		return lag <= promoteLag
	}
	to := m.Target(s)
	if description, err := m.Describe(ctx, to); err == nil && description.ClusterID == "" {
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

// finishInterruptedRemovals deletes the state's records of members that are no longer in the Raft configuration.
func (m *Membership) finishInterruptedRemovals(ctx context.Context) error {
	conf := m.configuration()
	for _, r := range m.Members() {
		if _, ok := Find(conf, r.NodeID); ok {
			continue
		}
		if err := m.deleteRecord(ctx, r.NodeID); err != nil {
			return err
		}
	}
	return nil
}

// deleteRecord deletes a member's record from the replicated state.
func (m *Membership) deleteRecord(ctx context.Context, nodeID string) error {
	if m.Record(nodeID).NodeID == "" {
		return nil
	}
	return m.Propose(ctx, fsm.EncodeRemoveMember(nodeID))
}
