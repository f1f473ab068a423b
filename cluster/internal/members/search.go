package members

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// searchTick is how often a replica checks its place in a cluster, plus or minus a third,
	// so that replicas started together do not keep running in step.
	searchTick = time.Second
	// logEvery is how often an unchanged message is logged again.
	logEvery = 30 * time.Second
	// foundedWait is how long a founding member waits to hear from the leader. After that
	// it asks to join. Because it is an empty voter, it then loses its vote until it has
	// caught up.
	foundedWait = 15 * time.Second
)

// search is what a replica knows about its own way into a cluster. Any goroutine.
type search struct {
	mu      sync.Mutex
	attempt *Attempt // to found a cluster, to which it is bound; also in the data directory
	asked   string   // the cluster that it has asked to join, "" if none
	sees    []string // the ids of the empty replicas found by the last discovery
	cluster string   // the cluster found by the last discovery, "" if none
	waits   string   // what the replica waits for
	logged  time.Time

	founded time.Time // when the cluster that it is to found was first seen; only Run's
}

// Run gets this replica into a cluster, announces its current addresses to
// the cluster, and notices when the cluster has removed it, until ctx ends or the replica
// fails. It blocks on requests to other replicas, each of which has a timeout.
func (m *Membership) Run(ctx context.Context) {
	led := time.Now() // when there was a leader
	for m.Failed() == nil {
		if _, leader := m.Raft().LeaderWithID(); leader != "" {
			led = time.Now()
		}
		switch conf := m.configuration(); {
		case m.listed():
			m.entered()
			m.announce(ctx)
			m.askJoinList(ctx, time.Since(led) >= searchTick)
			if (time.Since(led) >= m.LeaderlessLimit || !m.wasMember.Load()) && m.mustJoin(ctx) {
				m.findCluster(ctx)
			}
		case len(conf.Servers) > 0:
			m.waitFor("the local log of cluster %q does not list this node as a member, but may be incomplete; "+
				"checking with the other replicas", m.Cluster.ID())
			if m.mustJoin(ctx) {
				m.findCluster(ctx)
			}
		case m.Cluster.ID() == "" || m.mustJoin(ctx):
			m.findCluster(ctx)
		}
		if !backoff.Sleep(ctx, searchTick*2/3+rand.N(searchTick*2/3)) {
			return
		}
	}
}

// waitFor records what this replica waits for. The text is logged when it changes, and again
// from time to time.
func (m *Membership) waitFor(format string, args ...any) {
	s := &m.search
	text := strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", "; ") // of errors that are joined
	s.mu.Lock()
	defer s.mu.Unlock()
	if text != s.waits || time.Since(s.logged) >= logEvery {
		s.waits, s.logged = text, time.Now()
		m.Log.Info("not in a cluster yet", "node", m.NodeID, "reason", text)
	}
}

// Waiting returns an error that says what a replica without a cluster waits for, or nil if
// the replica is in one.
func (m *Membership) Waiting() error {
	if m.listed() {
		return nil
	}
	s := &m.search
	s.mu.Lock()
	defer s.mu.Unlock()
	return fmt.Errorf("%w: %s", peer.ErrForming, cmp.Or(s.waits, "starting up"))
}

// entered records that this replica is a member.
func (m *Membership) entered() {
	s := &m.search
	s.mu.Lock()
	s.waits, s.asked, s.sees, s.cluster = "", "", nil, ""
	s.mu.Unlock()
	if leftover := m.bound(); leftover != nil {
		if err := m.release(leftover); err != nil {
			m.Log.Warn("joined the cluster, but cannot delete the file that records the bootstrap attempt",
				"error", err)
		}
	}
}

// findCluster takes one step of a replica without a log: either towards joining an existing
// cluster, which always takes precedence, or towards founding one with other empty replicas.
func (m *Membership) findCluster(ctx context.Context) {
	bound, ok := m.continueAttempt(ctx)
	if !ok {
		return
	}
	d := m.discoverAll(ctx)
	id := d.clusterID()
	m.search.mu.Lock()
	m.search.cluster, m.search.sees = id, slices.Sorted(maps.Keys(d.empty))
	m.search.mu.Unlock()
	switch own := m.Cluster.ID(); {
	case id == severalClusters:
		m.waitFor("the replicas in --join belong to different clusters (%s): list replicas of one cluster only",
			d.clusters())
	case own != "" && id != "" && own != id:
		m.waitFor("this node belongs to cluster %q, but the replicas in --join belong to cluster %q: "+
			"start it with an empty --data-dir, or correct --join", own, id)
	case bound != nil && id != "" && id != bound.Cluster:
		m.waitFor("discovered cluster %q, but already agreed to bootstrap another cluster with node %q: %s",
			id, bound.Founder().NodeID, bound.hint(m.DataDir))
	case bound != nil && id != "" && m.expectsLeader():
		m.waitFor("cluster %q has been bootstrapped; waiting for the leader to contact this node", id)
	case id != "":
		m.askToJoin(ctx, id, d.members)
	case bound != nil:
		m.waitFor("waiting for node %q at %s to finish bootstrapping cluster %q: %s",
			bound.Founder().NodeID, bound.Founder().PeerAddr, bound.Cluster, bound.hint(m.DataDir))
	case own != "":
		m.waitFor("added to cluster %q and waiting for the leader; %s", own, d.missingText())
	case len(m.JoinURLs) == 0:
		m.waitFor(
			"waiting to be added: send POST /admin/join with node_id %q and peer_addr %q to a replica of the cluster",
			m.NodeID, m.Identity().PeerAddr)
	default:
		m.tryToFound(ctx, d)
	}
}

// expectsLeader reports whether to wait for the leader of a cluster that this replica was to found.
func (m *Membership) expectsLeader() bool {
	if m.search.founded.IsZero() {
		m.search.founded = time.Now()
	}
	return time.Since(m.search.founded) < foundedWait
}

// askToJoin asks members to add this replica.
func (m *Membership) askToJoin(ctx context.Context, cluster string, members map[string]peer.Identity) {
	s := &m.search
	s.mu.Lock()
	s.asked = cluster
	s.mu.Unlock()
	self := m.Identity()
	call := joinCall{JoinRequest: JoinRequest{self.NodeID, self.PeerAddr, self.URL, !m.NoVote}}
	var through []peer.Target
	for _, o := range members { // in any order
		through = append(through, o.Target())
	}
	if err := m.requestJoin(ctx, through, call); err != nil {
		m.waitFor("trying to join cluster %q: %v", cluster, err)
		return
	}
	m.waitFor("added to cluster %q; waiting for the leader to contact this node", cluster)
}

// tryToFound founds a cluster if that is this replica's task.
func (m *Membership) tryToFound(ctx context.Context, d discovery) {
	total := 1 + len(d.empty) + len(d.missing) // none of these is in a cluster
	candidates := []peer.Identity{m.Identity()}
	for _, e := range d.empty {
		candidates = append(candidates, e.Identity)
	}
	slices.SortFunc(candidates, func(a, b peer.Identity) int { return cmp.Compare(a.NodeID, b.NodeID) })
	switch {
	case m.NoVote:
		m.waitFor("a non-voter (--no-vote) can only join an existing cluster, and none of the replicas in --join is "+
			"in a cluster yet; %s", d.text(candidates))
	case m.Expect <= 1 && !m.Alone:
		m.waitFor("this node can only join an existing cluster (--bootstrap-expect=%d), and none of the replicas in "+
			"--join is in one; %s; to form a cluster together, start all of them with --bootstrap-expect; "+
			"to form a single-node cluster, start this replica without --join", m.Expect, d.text(candidates))
	case 2*m.Expect <= total:
		m.waitFor("--bootstrap-expect=%d with %d replicas could form two clusters: set it to more than half of them",
			m.Expect, total)
	case len(candidates) < m.Expect:
		m.waitFor("waiting until %d replicas can form a cluster; %s", m.Expect, d.text(candidates))
	case candidates[0].NodeID != m.NodeID:
		m.waitFor("waiting for node %q to form the cluster, because that node has the smallest id; %s",
			candidates[0].NodeID, d.text(candidates))
	default:
		set := candidates[:m.Expect]
		if err := d.ready(set, m.Expect); err != nil {
			m.waitFor("about to form a cluster of %d: %v", m.Expect, err)
		} else if err := m.found(ctx, set); err != nil {
			m.waitFor("failed to form a cluster of %d and will retry: %v", m.Expect, err)
		}
	}
}
