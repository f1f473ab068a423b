package partition

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// State describes a replica's connection to the leader of its cluster.
type State int32

const (
	// Connected means that the replica is the leader, or has recently completed a request to the leader.
	Connected State = iota
	// Leaderless means that the replica has no leader, and that the other replicas appear to have none either.
	Leaderless
	// Partitioned means that the replica cannot reach a leader, although the other replicas appear to have one.
	Partitioned
)

// String returns the state's name in lower case.
func (s State) String() string {
	return [...]string{Connected: "connected", Leaderless: "leaderless", Partitioned: "partitioned"}[s]
}

// checkInterval is the time between two checks. It is also the time that a follower needs to reach a new leader.
const checkInterval = time.Second

// Cluster gives a Detector access to the replica and its peers.
type Cluster interface {
	// IsLeader reports whether this replica is the leader.
	IsLeader() bool
	// ProbePeers probes all other members. It also returns the number of voters that can elect a leader, which is 0
	// if this replica is not in a cluster yet.
	ProbePeers(ctx context.Context) (peers []Peer, quorum int)
}

// Config configures a Detector. All fields except ReadyDNS are required.
type Config struct {
	Cluster Cluster
	// GracePeriod is how long the replica counts as Connected after its last contact with a leader.
	GracePeriod time.Duration
	ReadyDNS    ReadyDNS
	Logger      hclog.Logger
}

// Detector tracks the State of one replica.
//
// Concurrency: Run is called once. Any goroutine may call the other methods.
type Detector struct {
	config Config
	state  atomic.Int32 // a State; written under mu, and read without it on the lookup path

	mu          sync.Mutex
	lastContact time.Time // last contact with a leader, or the start of the replica
	hadContact  bool      // false while lastContact is the start of the replica
	// ignoreReadyDNS is set when the ready DNS name lists too few replicas, and cleared by contact with a leader.
	// Replicas that cannot reach each other would otherwise all become ready, see each other in DNS, and all become
	// unready again.
	ignoreReadyDNS bool
}

// NewDetector returns a Detector whose grace period starts now.
func NewDetector(config Config) *Detector {
	return &Detector{config: config, lastContact: time.Now()}
}

// State returns the current state. It does not block.
func (d *Detector) State() State { return State(d.state.Load()) }

// RecordLeaderContact records that this replica is the leader or has completed a request to the leader. Messages from
// the leader do not count: a replica that can only receive cannot forward heartbeats and cache events.
func (d *Detector) RecordLeaderContact() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lastContact = time.Now()
	d.hadContact = true
	d.ignoreReadyDNS = false
	previous := State(d.state.Swap(int32(Connected)))
	if previous == Partitioned {
		d.config.Logger.Info("network partition ended; this replica accepts clients again")
	}
}

// HasRecentContact reports whether RecordLeaderContact was called within half of the grace period. Replicas that lose
// their leader at the same time therefore stop reporting contact before any of them probes the others.
func (d *Detector) HasRecentContact() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.hadContact && time.Since(d.lastContact) < d.config.GracePeriod/2
}

// Run updates the state until ctx ends.
func (d *Detector) Run(ctx context.Context) {
	for backoff.Sleep(ctx, checkInterval) {
		if d.config.Cluster.IsLeader() {
			d.RecordLeaderContact()
			continue
		}
		d.mu.Lock()
		lastContact := d.lastContact
		d.mu.Unlock()
		if time.Since(lastContact) < d.config.GracePeriod {
			continue
		}
		state, reason := d.classify(ctx)
		if state == Partitioned && d.State() != Partitioned {
			// The other replicas may have elected a leader a moment ago, or this process may have been paused.
			backoff.Sleep(ctx, checkInterval)
		}
		if ctx.Err() == nil {
			d.setState(state, reason, lastContact)
		}
	}
}

// classify probes the other replicas and applies the rules of the package comment. The reason is for the log.
func (d *Detector) classify(ctx context.Context) (state State, reason string) {
	peers, quorum := d.config.Cluster.ProbePeers(ctx)
	if quorum == 0 {
		return Leaderless, "this replica is not in a cluster yet"
	}
	var unresponsive []Peer
	unreachable := 0
	for _, peer := range peers {
		if peer.Status == HasLeader {
			return Partitioned, "replica " + peer.ID + " has a leader"
		}
		if peer.Voter && peer.Status != HasNoLeader {
			unresponsive = append(unresponsive, peer)
		}
		if peer.Voter && peer.Status == HostUnreachable {
			unreachable++
		}
	}
	if len(unresponsive) < quorum {
		return Leaderless, "too few voters are left to elect a leader elsewhere"
	}
	if quorumReady, known := d.checkReadyDNS(ctx, unresponsive, quorum); known {
		if quorumReady {
			return Partitioned, "DNS lists a majority of the voters as ready"
		}
		return Leaderless, "DNS does not list a majority of the voters as ready"
	}
	if unreachable >= quorum {
		return Partitioned, "the machines of a majority of the voters are unreachable"
	}
	return Leaderless, "the other replicas are stopped or frozen"
}

// checkReadyDNS reports whether the ready DNS name lists at least quorum of the given voters. known is false if no
// name is configured or DNS fails.
func (d *Detector) checkReadyDNS(ctx context.Context, voters []Peer, quorum int) (quorumReady, known bool) {
	if d.config.ReadyDNS.Name == "" {
		return false, false
	}
	d.mu.Lock()
	ignore := d.ignoreReadyDNS
	d.mu.Unlock()
	if ignore {
		return false, true
	}
	ready, err := d.config.ReadyDNS.countReady(ctx, voters)
	if err != nil {
		d.config.Logger.Debug("cannot resolve the ready replicas", "name", d.config.ReadyDNS.Name, "error", err)
		return false, false
	}
	if ready < quorum {
		d.mu.Lock()
		d.ignoreReadyDNS = true
		d.mu.Unlock()
	}
	return ready >= quorum, true
}

// setState stores the result of classify, unless the replica has had contact with a leader after lastContact.
func (d *Detector) setState(state State, reason string, lastContact time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.lastContact.After(lastContact) {
		d.ignoreReadyDNS = false
		return
	}
	previous := State(d.state.Swap(int32(state)))
	switch {
	case state == previous:
	case state == Partitioned:
		d.config.Logger.Warn("this replica is partitioned from the cluster; sending clients to other replicas",
			"reason", reason, "last_leader_contact", time.Since(lastContact).Round(time.Second))
	case previous == Partitioned:
		d.config.Logger.Warn("this replica no longer counts as partitioned, because the other replicas appear to "+
			"have no leader either; accepting clients again", "reason", reason)
	}
}
