package members

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
	"uuid"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// Bootstrap: several empty replicas form one cluster, exactly once, by a two-phase commit.
//
// The replica with the smallest ID coordinates the commit, and is called the founder. The founder generates the ID of
// the future cluster, which also identifies the attempt, writes the attempt to disk, and asks the other replicas to
// prepare. Each replica writes the attempt to disk before it agrees. From then on it rejects every other founder, until
// its own founder reports that the attempt was aborted. When all replicas are prepared, the founder writes the cluster
// ID, which is the commit point, and then the first log entry. A founder that restarts and finds its own uncommitted
// attempt aborts that attempt.
//
// Each replica is therefore bound to at most one attempt at a time, and an attempt succeeds only with all of its
// replicas. A single write on a single disk decides the outcome.

const (
	// AttemptFile is the file in the data directory that stores the bootstrap attempt for which the replica is
	// prepared.
	AttemptFile = "founding"
	// prepareTimeout limits the founder's request to one replica.
	prepareTimeout = 5 * time.Second

	pathPrepare = peer.PathFound + "agree"
	pathAbort   = peer.PathFound + "abort"
	pathAttempt = peer.PathFound + "attempt"
)

// Attempt is one attempt to bootstrap a cluster.
type Attempt struct {
	// Cluster is the ID of the future cluster. It also identifies the attempt.
	Cluster string `json:"cluster"`
	// Nodes are the initial members, sorted by node ID. The first is the founder.
	Nodes []peer.Identity `json:"nodes"`
}

// Founder returns the replica that coordinates the attempt, and decides whether to commit or abort it.
func (a *Attempt) Founder() peer.Identity { return a.Nodes[0] }

// recoveryHint returns the instructions for an operator in case the founder never comes back.
func (a *Attempt) recoveryHint(dir string) string {
	return fmt.Sprintf("start node %q again; if it is permanently lost, empty this replica's data directory %q, "+
		"which holds no data yet, and restart this replica", a.Founder().NodeID, dir)
}

// check returns an error if the attempt is not valid.
func (a *Attempt) check() error {
	switch {
	case !disk.IDPattern.MatchString(a.Cluster):
		return fmt.Errorf("cluster id %.64q is not valid", a.Cluster)
	case len(a.Nodes) == 0 || len(a.Nodes) > MaxJoin+1:
		return fmt.Errorf("%d nodes, want 1 to %d", len(a.Nodes), MaxJoin+1)
	}
	for i, o := range a.Nodes {
		if !disk.IDPattern.MatchString(o.NodeID) || o.PeerAddr == "" {
			return fmt.Errorf("node %.64q at %.64q: want a valid node id and a peer address", o.NodeID, o.PeerAddr)
		}
		if i > 0 && a.Nodes[i-1].NodeID >= o.NodeID {
			return fmt.Errorf("node %q is listed after %q: want them sorted by id", o.NodeID, a.Nodes[i-1].NodeID)
		}
	}
	return nil
}

// loadAttempt restores the attempt for which this replica was prepared before its restart, if there is one.
func (m *Membership) loadAttempt() error {
	text, err := m.Files.Read(AttemptFile)
	if err != nil || text == "" {
		return err
	}
	a := &Attempt{}
	err = json.Unmarshal([]byte(text), a)
	if err == nil {
		err = a.check()
	}
	if err != nil {
		return disk.DirError(m.DataDir,
			"file %s cannot be read: %w; this replica has no data yet: empty the directory and restart the replica",
			AttemptFile, err)
	}
	m.search.attempt = a
	m.Cluster.Expect(a.Cluster)
	return nil
}

// FormsAlone reports whether this replica should immediately bootstrap a single-node cluster. It returns false for a
// replica that already belongs to a cluster or is prepared for an attempt.
func (m *Membership) FormsAlone() bool {
	return m.Alone && m.Cluster.ID() == "" && m.preparedAttempt() == nil
}

// HasCommitted reports whether this replica is the founder of a committed attempt, and must therefore create the log.
func (m *Membership) HasCommitted() bool {
	a := m.preparedAttempt()
	return a != nil && a.Founder().NodeID == m.NodeID && a.Cluster == m.Cluster.ID()
}

// prepare durably binds this replica to an attempt. It is idempotent.
func (m *Membership) prepare(a *Attempt) error {
	if err := a.check(); err != nil {
		return conflict("invalid bootstrap request: %w", err)
	}
	s := &m.search
	s.mu.Lock()
	defer s.mu.Unlock()
	self := m.Identity()
	at := slices.IndexFunc(a.Nodes, func(o peer.Identity) bool { return o.NodeID == m.NodeID })
	switch {
	case self.ClusterID != "" || m.hasLog():
		return conflict("node %q is already in cluster %q: join that cluster", m.NodeID, self.ClusterID)
	case s.attempt != nil && s.attempt.Cluster == a.Cluster:
		return nil
	case s.attempt != nil:
		return conflict("node %q has already agreed to bootstrap a cluster with node %q", m.NodeID,
			s.attempt.Founder().NodeID)
	case s.cluster != "":
		return conflict("node %q has discovered cluster %q and is joining it", m.NodeID, s.cluster)
	case len(m.JoinURLs) == 0 || m.Expect != len(a.Nodes):
		return conflict("node %q was not started with --join and --bootstrap-expect=%d", m.NodeID, len(a.Nodes))
	case at < 0 || a.Nodes[at].PeerAddr != self.PeerAddr:
		return conflict("node %q at %s is not one of the nodes that bootstrap the cluster", m.NodeID, self.PeerAddr)
	}
	for _, o := range a.Nodes {
		if o.NodeID != m.NodeID && !slices.Contains(s.emptyPeers, o.NodeID) {
			return fmt.Errorf("%w: node %q does not see node %q yet", peer.ErrForming, m.NodeID, o.NodeID)
		}
	}
	text, err := json.Marshal(a)
	if err != nil {
		return err
	}
	// Do this before the attempt is written, so that an earlier join request cannot add this replica to another cluster
	// in the meantime.
	if !m.Cluster.Expect(a.Cluster) {
		return conflict("node %q is now in cluster %q: join that cluster", m.NodeID, m.Cluster.ID())
	}
	if err := m.Files.Write(AttemptFile, string(text)); err != nil {
		m.Cluster.Expect("")
		return err
	}
	s.attempt = a
	m.Log.Info("accepted another replica's proposal to bootstrap a cluster",
		"node", m.NodeID, "bootstrap_node", a.Founder().NodeID, "cluster", a.Cluster, "nodes", len(a.Nodes))
	return nil
}

// hasLog reports whether this replica has ever had a log, a vote or a term.
func (m *Membership) hasLog() bool {
	return m.Raft().LastIndex() > 0 || m.Raft().CurrentTerm() > 0
}

// release unbinds this replica from the attempt a. It has no effect on any other attempt, because a message about an
// old attempt can arrive late.
func (m *Membership) release(a *Attempt) error {
	s := &m.search
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.attempt == nil || s.attempt.Cluster != a.Cluster {
		return nil
	}
	if err := m.Files.Remove(AttemptFile); err != nil {
		return err
	}
	s.attempt = nil
	m.Cluster.Expect("")
	return nil
}

// preparedAttempt returns the attempt to which this replica is bound, or nil.
func (m *Membership) preparedAttempt() *Attempt {
	s := &m.search
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.attempt
}

// continueAttempt resumes the attempt to which this replica is bound. It returns the attempt if the replica is still
// bound, and otherwise nil. The bool is false if the caller should end its current step.
func (m *Membership) continueAttempt(ctx context.Context) (*Attempt, bool) {
	a := m.preparedAttempt()
	switch {
	case a == nil:
		return nil, true
	case a.Founder().NodeID != m.NodeID:
		return m.pollFounder(ctx, a), true
	case m.HasCommitted(): // The previous process stopped before it wrote the first entry.
		if err := m.commit(ctx, a); err != nil {
			m.setWaitReason(adviceCheckDisk,
				"all nodes agreed to bootstrap the cluster, but the log cannot be created: %v", err)
		}
		return nil, false
	}
	// The previous process stopped during the prepare phase.
	if err := m.abort(ctx, a); err != nil {
		m.setWaitReason(adviceCheckDisk, "cannot cancel the bootstrap attempt: %v", err)
		return nil, false
	}
	return nil, true
}

// attemptCall is a peer request that refers to a cluster or bootstrap attempt by its ID.
type attemptCall struct {
	Cluster string `json:"cluster"`
}

// attemptState is the founder's response about an attempt.
type attemptState struct {
	Aborted bool `json:"given_up"`
}

// pollFounder asks the founder whether the attempt was aborted. It returns the attempt to which this replica is bound
// afterwards, or nil.
func (m *Membership) pollFounder(ctx context.Context, a *Attempt) *Attempt {
	var state attemptState
	err := m.call(ctx, describeTimeout, a.Founder().Target(), pathAttempt, attemptCall{a.Cluster}, &state)
	if err != nil || !state.Aborted {
		return a
	}
	if err := m.release(a); err != nil {
		m.Log.Warn("cannot delete the file that records a cancelled cluster bootstrap attempt", "error", err)
		return a
	}
	m.Log.Info("cluster bootstrap attempt cancelled by the initiating replica",
		"bootstrap_node", a.Founder().NodeID, "cluster", a.Cluster)
	return m.preparedAttempt() // a new attempt may have started meanwhile
}

// handleAttemptStatus reports whether an attempt of this founder was aborted. An unknown attempt has ended, because the
// founder writes an attempt to disk before it contacts any other replica.
func (m *Membership) handleAttemptStatus(_ context.Context, _ peer.Identity, c attemptCall) (attemptState, error) {
	a := m.preparedAttempt() // read before the cluster id, because commit writes that first and releases last
	isPrepared := a != nil && a.Cluster == c.Cluster
	on := isPrepared || m.Cluster.ID() == c.Cluster
	return attemptState{Aborted: !on}, nil
}

func (m *Membership) handlePrepare(_ context.Context, from peer.Identity, a Attempt) (none, error) {
	if len(a.Nodes) > 0 && a.Founder().NodeID != from.NodeID {
		return none{}, conflict("node %q sent a bootstrap request on behalf of node %q: "+
			"only the node that starts the bootstrap may send it",
			from.NodeID, a.Founder().NodeID)
	}
	return none{}, m.prepare(&a)
}

// handleAbort releases this replica when its founder aborts the attempt.
func (m *Membership) handleAbort(_ context.Context, from peer.Identity, c attemptCall) (none, error) {
	a := m.preparedAttempt()
	if a == nil || a.Cluster != c.Cluster || a.Founder().NodeID != from.NodeID || m.Cluster.ID() != "" {
		return none{}, nil
	}
	return none{}, m.release(a)
}

// bootstrap asks every replica in set to prepare, and commits the new cluster if all agree. This replica must be the
// first in set.
func (m *Membership) bootstrap(ctx context.Context, set []peer.Identity) error {
	a := &Attempt{Cluster: uuid.New().String(), Nodes: set}
	if err := m.prepare(a); err != nil {
		return err
	}
	if err := m.broadcast(ctx, a, pathPrepare, a, prepareTimeout); err != nil {
		return errors.Join(err, m.abort(ctx, a))
	}
	return m.commit(ctx, a)
}

// broadcast sends a message to the other replicas of an attempt.
func (m *Membership) broadcast(ctx context.Context, a *Attempt, path string, message any, timeout time.Duration) error {
	return errors.Join(parallel.Map(a.Nodes, func(o peer.Identity) error {
		if o.NodeID == m.NodeID {
			return nil
		}
		if err := m.call(ctx, timeout, o.Target(), path, message, nil); err != nil {
			return fmt.Errorf("node %q at %s: %w", o.NodeID, o.PeerAddr, err)
		}
		return nil
	})...)
}

// abort ends an uncommitted attempt of this founder, and notifies the replicas that may be prepared. A replica that
// misses the notification learns the outcome by polling.
func (m *Membership) abort(ctx context.Context, a *Attempt) error {
	if err := m.release(a); err != nil {
		return err
	}
	m.Log.Info("bootstrap attempt cancelled", "cluster", a.Cluster)
	if err := m.broadcast(ctx, a, pathAbort, attemptCall{a.Cluster}, describeTimeout); err != nil {
		m.Log.Debug("cannot notify all replicas of the cancelled bootstrap attempt; "+
			"the replicas will detect the cancellation by polling",
			"error", err)
	}
	return nil
}

// commit creates the cluster, after all replicas have prepared.
func (m *Membership) commit(ctx context.Context, a *Attempt) error {
	if err := m.Cluster.Enter(a.Cluster); err != nil {
		return err
	}
	var conf raft.Configuration
	for _, o := range a.Nodes {
		conf.Servers = append(conf.Servers, raft.Server{
			Suffrage: raft.Voter, ID: raft.ServerID(o.NodeID), Address: raft.ServerAddress(o.PeerAddr),
		})
	}
	if err := m.Await(ctx, func() error { return m.Raft().BootstrapCluster(conf).Error() }); err != nil {
		return fmt.Errorf("create the log of cluster %q: %w", a.Cluster, err)
	}
	m.Log.Info("cluster bootstrapped", "cluster", a.Cluster, "nodes", len(a.Nodes))
	return m.release(a)
}
