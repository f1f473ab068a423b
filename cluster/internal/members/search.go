package members

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// searchInterval is how often a replica checks its membership. A jitter of one third keeps replicas that start
	// together from running in lockstep.
	searchInterval = time.Second
	// waitLogInterval is how often an unchanged status message is logged again.
	waitLogInterval = 30 * time.Second
	// bootstrapLeaderTimeout is how long an initial member waits for contact from the leader before it sends a join
	// request. As an empty voter, the member then loses its vote until it has caught up.
	bootstrapLeaderTimeout = 15 * time.Second
)

// joinState is a replica's progress toward joining or bootstrapping a cluster. It is safe for concurrent use.
type joinState struct {
	mu               sync.Mutex
	attempt          *Attempt  // the bootstrap attempt to which the replica is bound; also stored on disk
	requestedCluster string    // ID of the cluster that the replica has asked to join, or ""
	emptyPeers       []string  // the ids of the empty replicas found by the last discovery
	cluster          string    // the cluster found by the last discovery, "" if none
	waitReason       string    // description of what the replica waits for
	waitAdvice       string    // the remedy for waitReason
	waitLoggedAt     time.Time // when waitReason was last logged

	clusterSeenAt time.Time // when the cluster of the replica's attempt was first discovered; used only by Run
}

// Run gets this replica into a cluster, announces its current addresses to
// the cluster, and notices when the cluster has removed it, until ctx ends or the replica
// fails. It blocks on requests to other replicas, each of which has a timeout.
func (m *Membership) Run(ctx context.Context) {
	select {
	case <-m.probation.over:
	case <-ctx.Done():
		return
	}
	recordJoinList := sync.OnceFunc(m.recordJoinList)
	lastLeaderAt := time.Now() // the last time at which a leader was known
	for m.Failed() == nil {
		if _, leader := m.Raft().LeaderWithID(); leader != "" {
			lastLeaderAt = time.Now()
			recordJoinList()
		}
		switch conf := m.configuration(); {
		case m.inConfiguration():
			m.recordJoined()
			m.announce(ctx)
			m.refreshJoinList(ctx, time.Since(lastLeaderAt) >= searchInterval)
			isMembershipInDoubt := time.Since(lastLeaderAt) >= m.LeaderlessLimit || !m.wasMember.Load()
			if isMembershipInDoubt && m.needsJoin(ctx) {
				m.findCluster(ctx)
			}
		case len(conf.Servers) > 0:
			m.setWaitReason(adviceAwaitLeader, "the local log of cluster %q does not list this node as a member, but "+
				"may be incomplete; checking with the other replicas", m.Cluster.ID())
			if m.needsJoin(ctx) {
				m.findCluster(ctx)
			}
		case m.Cluster.ID() == "":
			m.findCluster(ctx)
		default:
			if m.needsJoin(ctx) {
				m.findCluster(ctx)
			}
		}
		if !backoff.Sleep(ctx, searchInterval*2/3+rand.N(searchInterval*2/3)) {
			return
		}
	}
}

// setWaitReason records what this replica is waiting for, and the advice for that. It logs the reason when the reason
// changes, and repeats it every waitLogInterval.
func (m *Membership) setWaitReason(advice, format string, args ...any) {
	m.setAdvisedWaitReason(advisedError{fmt.Errorf(format, args...), advice})
}

// localAddress matches the local end of a connection in a network error. Its port differs in every attempt.
var localAddress = regexp.MustCompile(`\S+:\d+->`)

// setAdvisedWaitReason is like setWaitReason, for an error that contains its advice.
func (m *Membership) setAdvisedWaitReason(reason advisedError) {
	s := &m.search
	text := strings.ReplaceAll(reason.Error(), "\n", "; ") // of errors that are joined
	text = localAddress.ReplaceAllString(text, "")
	s.mu.Lock()
	defer s.mu.Unlock()
	s.waitAdvice = reason.advice
	if text != s.waitReason || time.Since(s.waitLoggedAt) >= waitLogInterval {
		s.waitReason = text
		s.waitLoggedAt = time.Now()
		m.Log.Info("not in a cluster yet", "node", m.NodeID, "reason", text, "advice", reason.advice)
	}
}

// Waiting returns an error that says what a replica without a cluster waits for and what to do about it, or nil if the
// replica is in one.
func (m *Membership) Waiting() error {
	if m.inConfiguration() {
		return m.Withheld()
	}
	s := &m.search
	s.mu.Lock()
	defer s.mu.Unlock()
	reason := cmp.Or(s.waitReason, "starting up")
	advice := cmp.Or(s.waitAdvice, "wait until it has looked for the other replicas")
	return advisedError{fmt.Errorf("%w: %s; %s", peer.ErrForming, reason, advice), advice}
}

// recordJoined records that this replica has become a member.
func (m *Membership) recordJoined() {
	s := &m.search
	s.mu.Lock()
	if s.waitReason != "" {
		m.Log.Info("joined the cluster", "node", m.NodeID, "cluster", m.Cluster.ID())
	}
	s.waitReason = ""
	s.waitAdvice = ""
	s.requestedCluster = ""
	s.emptyPeers = nil
	s.cluster = ""
	s.mu.Unlock()
	if leftover := m.preparedAttempt(); leftover != nil {
		if err := m.release(leftover); err != nil {
			m.Log.Warn("joined the cluster, but cannot delete the file that records the bootstrap attempt",
				"error", err)
		}
	}
}

// findCluster runs one step for a replica without a log. It joins an existing cluster if there is one, and otherwise
// tries to bootstrap a cluster with other empty replicas.
func (m *Membership) findCluster(ctx context.Context) {
	bound, ok := m.continueAttempt(ctx)
	if !ok {
		return
	}
	d := m.discoverAll(ctx)
	id := d.clusterID()
	m.search.mu.Lock()
	m.search.cluster = id
	m.search.emptyPeers = slices.Sorted(maps.Keys(d.empty))
	m.search.mu.Unlock()
	switch own := m.Cluster.ID(); {
	case id == severalClusters:
		m.setWaitReason("list the replicas of only one cluster in --join",
			"the replicas in --join belong to different clusters (%s)", d.clusters())
	case own != "" && id != "" && own != id:
		m.setWaitReason("start this replica with an empty --data-dir, or correct --join",
			"this node belongs to cluster %q, but the replicas in --join belong to cluster %q", own, id)
	case bound != nil && id != "" && id != bound.Cluster:
		m.setWaitReason(bound.recoveryHint(m.DataDir),
			"discovered cluster %q, but already agreed to bootstrap another cluster with node %q",
			id, bound.Founder().NodeID)
	case bound != nil && id != "" && m.expectsLeader():
		m.setWaitReason(adviceAwaitLeader,
			"cluster %q has been bootstrapped; waiting for the leader to contact this node", id)
	case id != "":
		m.askToJoin(ctx, id, d)
	case bound != nil:
		m.setWaitReason(bound.recoveryHint(m.DataDir), "waiting for node %q at %s to finish bootstrapping cluster %q",
			bound.Founder().NodeID, bound.Founder().PeerAddr, bound.Cluster)
	case own != "":
		m.setWaitReason(adviceAwaitLeader, "added to cluster %q and waiting for the leader; %s", own, d.missingText())
	case len(m.JoinURLs) == 0:
		m.setWaitReason("add this replica with kvctrld join, or restart it with the cluster's replicas in --join",
			"waiting to be added: send POST /admin/join with node_id %q and peer_addr %q to a replica of the cluster",
			m.NodeID, m.Identity().PeerAddr)
	default:
		m.tryBootstrap(ctx, d)
	}
}

// expectsLeader reports whether this replica should keep waiting for the leader of the cluster that it helped to
// bootstrap.
func (m *Membership) expectsLeader() bool {
	if m.search.clusterSeenAt.IsZero() {
		m.search.clusterSeenAt = time.Now()
	}
	return time.Since(m.search.clusterSeenAt) < bootstrapLeaderTimeout
}

// askToJoin sends this replica's join request to the discovered members.
func (m *Membership) askToJoin(ctx context.Context, cluster string, d discovery) {
	s := &m.search
	s.mu.Lock()
	s.requestedCluster = cluster
	s.mu.Unlock()
	self := m.Identity()
	call := joinCall{JoinRequest: JoinRequest{self.NodeID, self.PeerAddr, self.URL, !m.NoVote}}
	var through []peer.Target
	for _, o := range d.members { // in any order
		through = append(through, o.Target())
	}
	if err := m.requestJoin(ctx, through, call); err != nil {
		m.setAdvisedWaitReason(explainFailedJoin(d, self, cluster, err))
		return
	}
	m.setWaitReason(adviceAwaitLeader, "added to cluster %q; waiting for the leader to contact this node", cluster)
}

// tryBootstrap bootstraps a cluster if this replica is the founder and enough empty replicas are ready.
func (m *Membership) tryBootstrap(ctx context.Context, d discovery) {
	total := 1 + len(d.empty) + len(d.missing) // none of these is in a cluster
	candidates := []peer.Identity{m.Identity()}
	for _, e := range d.empty {
		candidates = append(candidates, e.Identity)
	}
	slices.SortFunc(candidates, func(a, b peer.Identity) int { return cmp.Compare(a.NodeID, b.NodeID) })
	canOnlyJoin := m.Expect <= 1 && !m.Alone
	cannotBootstrap := m.NoVote || canOnlyJoin || len(candidates) < m.Expect
	switch {
	case cannotBootstrap && d.duplicate != nil:
		m.setAdvisedWaitReason(*d.duplicate)
	case cannotBootstrap && d.needsToken:
		m.setWaitReason(adviceAuthenticate, "replicas in --join reject this node's credentials; %s", d.missingText())
	case m.NoVote:
		m.setWaitReason("form the cluster from the voters first; this replica then joins it",
			"a non-voter (--no-vote) can only join an existing cluster, and none of the replicas in --join is "+
				"in a cluster yet; %s", d.summary(candidates))
	case canOnlyJoin && len(d.missing) == len(m.JoinURLs):
		m.setWaitReason("start the missing replicas, or correct their URLs in --join; to form a new cluster, start "+
			"all of its replicas with --bootstrap-expect",
			"this node can only join an existing cluster, and no replica in --join responds; %s", d.missingText())
	case canOnlyJoin:
		m.setWaitReason(fmt.Sprintf("to form a cluster together, restart all of them with --bootstrap-expect %d; to "+
			"form a single-node cluster, restart this replica without --join", total),
			"this node can only join an existing cluster (--bootstrap-expect=%d), and none of the replicas in "+
				"--join is in one; %s", m.Expect, d.summary(candidates))
	case 2*m.Expect <= total:
		m.setWaitReason(fmt.Sprintf("restart all replicas with --bootstrap-expect %d", total),
			"--bootstrap-expect=%d with %d replicas could form two clusters", m.Expect, total)
	case len(candidates) < m.Expect && d.localOnly != nil:
		m.setAdvisedWaitReason(*d.localOnly)
	case len(candidates) < m.Expect:
		m.setWaitReason(d.adviceForTooFew(), "waiting until %d replicas can form a cluster; %s", m.Expect,
			d.summary(candidates))
	case candidates[0].NodeID != m.NodeID:
		m.setWaitReason(adviceSameSettings,
			"waiting for node %q to form the cluster, because that node has the smallest id; %s",
			candidates[0].NodeID, d.summary(candidates))
	default:
		set := candidates[:m.Expect]
		if err := d.checkReady(set, m.Expect); err != nil {
			m.setWaitReason(adviceSameSettings, "about to form a cluster of %d: %v", m.Expect, err)
		} else if err := m.bootstrap(ctx, set); err != nil {
			m.setWaitReason(adviceCheckRaftPorts, "failed to form a cluster of %d and will retry: %v", m.Expect, err)
		}
	}
}
