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
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// A member does not need --join to find its cluster, but it still queries the replicas in that list. It does so while
// there is no leader, because all members may have new addresses. It also does so periodically, because a listed
// replica may belong to another cluster by mistake.

// joinListInterval is how often a member that has a leader queries the replicas in --join.
const joinListInterval = 30 * time.Second

// joinList holds what a member has learned from the replicas in --join. It is safe for concurrent use.
type joinList struct {
	lastRefresh time.Time // used only by Membership.Run
	mu          sync.Mutex
	moved       map[raft.ServerID]movedMember
	foreign     []peer.Identity // listed replicas that belong to another cluster
}

// movedMember records that a member responds at an address other than its configured address. The record applies until
// the member's address in the configuration changes.
type movedMember struct{ from, to raft.ServerAddress }

// Target returns a member's ID and current address.
func (m *Membership) Target(s raft.Server) peer.Target {
	return peer.Target{ID: string(s.ID), Addr: m.Address(s)}
}

// Address returns a member's current address: the address at which it was discovered, or else its configured address. s
// must come from the Raft configuration. If the configured address has changed, Address discards the discovered
// address, because the member may return to its old address.
func (m *Membership) Address(s raft.Server) string {
	l := &m.list
	l.mu.Lock()
	defer l.mu.Unlock()
	o, ok := l.moved[s.ID]
	isOutdated := o.from == s.Address || strings.HasSuffix(string(s.Address), ":"+movedPort)
	if ok && isOutdated {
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

// refreshJoinList queries the replicas in --join, and records moved members and replicas of other clusters.
func (m *Membership) refreshJoinList(ctx context.Context, leaderless bool) {
	for _, s := range m.configuration().Servers {
		m.Address(s) // Discard outdated addresses, also of members that this replica never contacts.
	}
	isDue := leaderless || time.Since(m.list.lastRefresh) >= joinListInterval
	if len(m.JoinURLs) == 0 || !isDue {
		return
	}
	m.list.lastRefresh = time.Now()
	d := m.discoverAll(ctx)
	own := m.Cluster.ID()
	conf := m.configuration()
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
	parallel.Map(members, func(i peer.Identity) none {
		known, _ := Find(conf, i.NodeID)
		m.recordMoved(ctx, known, i.PeerAddr)
		return none{}
	})
	m.list.mu.Lock()
	m.list.foreign = foreign
	m.list.mu.Unlock()
	for _, i := range foreign {
		m.logLimit.Log(m.Log.Error, "foreign "+i.NodeID, "replica in --join belongs to another cluster",
			"other_node", i.NodeID, "url", i.URL, "other_cluster", i.ClusterID,
			"node", m.NodeID, "cluster", own,
			"hint", "the two clusters share no state, and each knows only some of the workers. Keep the data of one "+
				"cluster. On each replica of the other: stop it, move its --data-dir away, and start it again so "+
				"that it joins")
	}
	if leaderless && len(d.missing) > 0 {
		m.logLimit.Log(m.Log.Warn, "leaderless", "no leader, and replicas in --join are unreachable",
			"missing", strings.Join(d.missing, ", "))
	}
}

// recordMoved records a member's new address, unless the process there is a copy. Sending votes and entries to the
// new address is safe, because every handshake verifies the cluster ID and the node ID.
func (m *Membership) recordMoved(ctx context.Context, known raft.Server, addr string) {
	to := raft.ServerAddress(addr)
	if to != known.Address {
		description, err := m.Describe(ctx, peer.Target{ID: string(known.ID), Addr: addr})
		if err == nil {
			err = m.checkMoved(ctx, known, description)
		}
		if err != nil {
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

// WarnIgnored logs that --join and --bootstrap-expect have no effect, if they name other replicas but this replica is
// already a single-node cluster.
func (m *Membership) WarnIgnored() {
	if !SoleVoter(m.configuration(), m.NodeID) || m.Alone || len(m.JoinURLs) == 0 {
		return
	}
	m.Log.Warn("--join and --bootstrap-expect are ignored: this replica already has data and is a single-node cluster",
		"node", m.NodeID, "cluster", m.Cluster.ID(), "data_dir", m.DataDir,
		"hint", "empty replicas can join this one. To join another cluster instead, stop this replica, move its "+
			"--data-dir away, and start it again")
}
