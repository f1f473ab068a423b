package members

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// A member no longer needs --join to find its cluster, but still asks the replicas named
// there: while there is no leader, because all members may have new addresses, and now and
// then, because one may belong to another cluster by mistake.

// joinListEvery is how often a member with a leader asks the replicas in --join.
const joinListEvery = 30 * time.Second

// joinList is what a member has learned from the replicas in --join. Any goroutine.
type joinList struct {
	asked   time.Time // only Run's
	mu      sync.Mutex
	moved   map[raft.ServerID]movedMember
	foreign []peer.Identity
}

// movedMember is a member that answers elsewhere than where the configuration says. It
// counts until the configuration has another address for it.
type movedMember struct{ from, to raft.ServerAddress }

// Target returns where to reach a member.
func (m *Membership) Target(s raft.Server) peer.Target {
	return peer.Target{ID: string(s.ID), Addr: m.Address(s)}
}

// Address returns where a member is, as far as this replica knows. s is from the configuration:
// if that has a new address, what was found before is forgotten, because the member may
// return to its old one.
func (m *Membership) Address(s raft.Server) string {
	l := &m.list
	l.mu.Lock()
	defer l.mu.Unlock()
	o, ok := l.moved[s.ID]
	if ok && (o.from == s.Address || strings.HasSuffix(string(s.Address), ":"+movedPort)) {
		return string(o.to)
	}
	delete(l.moved, s.ID)
	return string(s.Address)
}

// Foreign returns the replicas in --join that belong to another cluster.
func (m *Membership) Foreign() []peer.Identity {
	m.list.mu.Lock()
	defer m.list.mu.Unlock()
	return m.list.foreign
}

// askJoinList asks the replicas in --join, for a member.
func (m *Membership) askJoinList(ctx context.Context, leaderless bool) {
	for _, s := range m.configuration().Servers {
		m.Address(s) // forgets old addresses also of members that this replica does not contact
	}
	if len(m.JoinURLs) == 0 || !leaderless && time.Since(m.list.asked) < joinListEvery {
		return
	}
	m.list.asked = time.Now()
	d := m.discoverAll(ctx)
	own, conf := m.Cluster.ID(), m.configuration()
	var foreign, members []peer.Identity
	for _, id := range slices.Sorted(maps.Keys(d.members)) {
		i := d.members[id]
		switch _, isMember := Find(conf, id); {
		case i.ClusterID != own:
			foreign = append(foreign, i)
		case isMember && i.NodeID != m.NodeID && leaderless:
			members = append(members, i)
		}
	}
	AskAll(members, func(i peer.Identity) none {
		known, _ := Find(conf, i.NodeID)
		m.recordMoved(ctx, known, i.PeerAddr)
		return none{}
	})
	m.list.mu.Lock()
	m.list.foreign = foreign
	m.list.mu.Unlock()
	for _, i := range foreign {
		m.limits.Log(m.Log.Error, "foreign "+i.NodeID, "replica in --join belongs to another cluster",
			"other_node", i.NodeID, "url", i.URL, "other_cluster", i.ClusterID,
			"node", m.NodeID, "cluster", own,
			"hint", "the two clusters share no state, and each knows only some of the workers. Keep the data of one "+
				"cluster. On each replica of the other: stop it, move its --data-dir away, and start it again so "+
				"that it joins")
	}
	if leaderless && len(d.missing) > 0 {
		m.limits.Log(m.Log.Warn, "leaderless", "no leader, and replicas in --join are unreachable",
			"missing", strings.Join(d.missing, ", "))
	}
}

// recordMoved records a member's new address, unless another process answers under its id at
// the old one. The vote and the entries that it then gets are safe wherever it is: every
// connection begins with the cluster's and the node's id.
func (m *Membership) recordMoved(ctx context.Context, known raft.Server, addr string) {
	to := raft.ServerAddress(addr)
	if to != known.Address {
		there, err := m.Describe(ctx, peer.Target{ID: string(known.ID), Addr: addr})
		if err != nil || m.movedAway(ctx, known, there.Run) != nil {
			return
		}
	}
	l := &m.list
	l.mu.Lock()
	defer l.mu.Unlock()
	if to == known.Address {
		delete(l.moved, known.ID)
		return
	}
	if now := (movedMember{known.Address, to}); l.moved[known.ID] != now {
		l.moved[known.ID] = now
		m.Log.Info("member found at a new address", "node", string(known.ID), "from", string(known.Address), "to", addr)
	}
}

// WarnIgnored says that --join and --bootstrap-expect have no effect, if the replica is
// alone although they name others.
func (m *Membership) WarnIgnored() {
	if !SoleVoter(m.configuration(), m.NodeID) || m.Alone || len(m.JoinURLs) == 0 {
		return
	}
	m.Log.Warn("--join and --bootstrap-expect are ignored: this replica already has data and is a single-node cluster",
		"node", m.NodeID, "cluster", m.Cluster.ID(), "data_dir", m.DataDir,
		"hint", "empty replicas can join this one. To join another cluster instead, stop this replica, move its "+
			"--data-dir away, and start it again")
}
