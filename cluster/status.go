package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/internal/netutil/certexpiry"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// Status is the state of the node as shown to operators. The JSON names are those of GET
// /admin/status.
type Status struct {
	NodeID string `json:"node_id"`
	Role   string `json:"role"` // leader, follower, candidate, stopped
	Term   uint64 `json:"term"`
	Leader Leader `json:"leader"`
	// LeaderKnownMs is how long the current leader has been known without interruption.
	LeaderKnownMs     int64        `json:"leader_known_ms,omitempty"`
	CommitIndex       uint64       `json:"commit_index"`
	AppliedIndex      uint64       `json:"applied_index"`
	LastSnapshotIndex uint64       `json:"last_snapshot_index"`
	LogBytes          int64        `json:"log_bytes"`    // on disk
	FormatLevel       int          `json:"format_level"` // what the cluster writes; see docs/upgrades.md#format-levels
	Nodes             []NodeStatus `json:"nodes"`
	// Foreign are replicas that Options.Join names and that belong to another cluster.
	Foreign []Identity `json:"foreign,omitempty"`
}

// Role returns leader, follower, candidate or stopped.
func (n *Node) Role() string {
	if !n.started.Load() {
		return "follower"
	}
	state := n.raft().State()
	switch {
	case n.closing.Load():
		return "stopped"
	case state == raft.Shutdown: // during a repair
		return "follower"
	}
	return strings.ToLower(state.String())
}

// Status returns the current state of the node. It reads a few file sizes from disk and
// contacts no other replica.
func (n *Node) Status() Status {
	if !n.started.Load() {
		return Status{Role: n.Role()}
	}
	s := Status{
		NodeID:            n.id,
		Role:              n.Role(),
		Term:              n.raft().CurrentTerm(),
		CommitIndex:       n.raft().CommitIndex(),
		AppliedIndex:      n.machine.Applied(),
		LastSnapshotIndex: n.snapshotIndex(),
		Foreign:           n.membership.Foreign(),
		FormatLevel:       n.level(),
	}
	s.Leader, _ = n.Leader()
	s.LeaderKnownMs = n.view.leaderKnownFor().Milliseconds()
	s.LogBytes = n.resources.dir.LogBytes()
	s.Nodes = n.memberStatuses(s)
	n.addVitals(s.Nodes)
	return s
}

// maxReadyStaleness is the staleness at which a follower stops being ready. It is far above the normal delay under load
// (tens of milliseconds), so that readiness does not flap.
const maxReadyStaleness = 5 * time.Second

// Ready returns nil if this replica has a leader and has caught up with it: the state
// includes everything that the leader of this term had committed at first contact, and
// has not fallen far behind since. Its writes must also get through, unless no replica's do.
// Otherwise the error says what is missing.
func (n *Node) Ready() error {
	if n.awaitingCertificate.Load() {
		return fmt.Errorf("%w: its peer certificate has expired or is not yet valid; replace the files, or correct "+
			"the machine's clock", ErrStarting)
	}
	if !n.started.Load() {
		return fmt.Errorf("%w: it is opening its log", ErrStarting)
	}
	if err := n.failed(); err != nil {
		return err
	}
	if n.closing.Load() {
		return ErrStopped
	}
	if err := cmp.Or(n.membership.Waiting(), n.diverged()); err != nil {
		return err
	}
	s, _ := n.view.get()
	if s.leading {
		return n.starting()
	}
	if n.Connectivity() == Partitioned {
		return ErrPartitioned
	}
	if s.leader.ID == "" {
		return n.noLeader()
	}
	term := n.raft().CurrentTerm()
	applied := n.machine.Applied()
	if s.leader.ID == n.id {
		return fmt.Errorf("this replica has just become the leader and is still starting term %d", term)
	}
	switch target, ok := n.freshness.catchUpProgress(term, applied); {
	case target == 0:
		return fmt.Errorf("catching up with leader %q: applied index %d, commit index of term %d not known yet",
			s.leader.ID, applied, term)
	case !ok:
		return fmt.Errorf("catching up with leader %q: applied index %d of %d", s.leader.ID, applied, target)
	}
	if err := n.starting(); err != nil {
		return err
	}
	if old := time.Since(n.freshness.asOf(applied)); old > maxReadyStaleness {
		return fmt.Errorf("catching up with leader %q: the state at applied index %d is %v old, or the leader has "+
			"been silent since then", s.leader.ID, applied, old.Round(time.Millisecond))
	}
	return n.cannotCommit()
}

// snapshotIndex returns the index of the newest snapshot.
func (n *Node) snapshotIndex() uint64 { return n.newestSnapshotEntry().Index }

// newestSnapshotEntry returns the last entry of the newest snapshot, which raft provides only as text.
func (n *Node) newestSnapshotEntry() disk.EntryID {
	stats := n.raft().Stats()
	index, indexErr := strconv.ParseUint(stats["last_snapshot_index"], 10, 64)
	term, termErr := strconv.ParseUint(stats["last_snapshot_term"], 10, 64)
	if err := errors.Join(indexErr, termErr); err != nil {
		panic("bug: raft's newest snapshot: " + err.Error())
	}
	return disk.EntryID{Index: index, Term: term}
}

// Counters are totals since the start and some current values, for metrics.
type Counters struct {
	Applied, Rejected, Unknown uint64             // proposals by outcome
	CommitSeconds              histogram.Snapshot // from proposal to applied, for applied entries
	Forwarded                  Forwarded
	InFlight                   int // outstanding proposals, at most Options.MaxInFlight
	StoreCalls, StoreFailures  uint64
	StoreTime                  time.Duration // total time of appends
	LogBytesSinceSnapshot      int64
	FreeBytes                  int64              // free disk space, measured every second; 0 before
	MinFreeBytes               int64              // with less, the node stops
	SnapshotSeconds            histogram.Snapshot // duration of snapshots, those that were due and requested ones
	SnapshotFailures           uint64             // snapshots that could not be written
	SnapshotError              string             // why the snapshot that is due cannot be written, or ""
	PeerTLSError               string             // why the changed TLS files cannot be loaded, or ""
	PeerCertificateEnd         time.Time          // when the certificate in use or a CA expires; zero without TLS
	PeerCertificateWarning     certexpiry.Warning
	PeerConnectionsRejected    uint64      // accepted on the peer port and closed before they were used
	PeerDialsRejected          uint64      // dials of this replica that other replicas refused
	Elections                  []time.Time // the latest that this process has seen, oldest first
	PeerRequests, PeerBusy     uint64      // requests from other replicas; connections rejected at the limit
}

// Forwarded counts the attempts of Submit to propose at another replica.
type Forwarded struct {
	Applied, Rejected, Unknown uint64
	Seconds                    histogram.Snapshot // for applied entries
}

// proposalCounters counts proposals by outcome.
type proposalCounters struct {
	rejected, unknown atomic.Uint64
	seconds           *histogram.Histogram // for applied entries
}

// newProposalCounters uses buckets from an fsync on a fast disk to calls that wait for an
// election.
func newProposalCounters() *proposalCounters {
	return &proposalCounters{
		seconds: histogram.New(.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10),
	}
}

// count records a proposal's outcome, and returns "applied", "refused" or "unknown".
func (c *proposalCounters) count(err error, took time.Duration) {
	switch {
	case err == nil:
		c.seconds.Observe(took.Seconds())
	case errors.Is(err, ErrUnknownOutcome):
		c.unknown.Add(1)
	default:
		c.rejected.Add(1)
	}
}

func (c *proposalCounters) snapshot() Forwarded {
	s := c.seconds.Snapshot()
	return Forwarded{Applied: s.Count, Rejected: c.rejected.Load(), Unknown: c.unknown.Load(), Seconds: s}
}

// Counters returns the node's counters.
func (n *Node) Counters() Counters {
	if !n.started.Load() {
		return Counters{}
	}
	expiry := n.port.CertificateExpiry()
	_, bytes := n.logSinceSnapshot()
	here := n.proposals.snapshot()
	return Counters{
		Applied: here.Applied, Rejected: here.Rejected, Unknown: here.Unknown, CommitSeconds: here.Seconds,
		Forwarded:               n.forwards.snapshot(),
		InFlight:                len(n.slots),
		StoreCalls:              n.store.Calls.Load(),
		StoreFailures:           n.store.Fails.Load(),
		StoreTime:               time.Duration(n.store.Nanos.Load()),
		LogBytesSinceSnapshot:   bytes,
		FreeBytes:               n.freeBytes.Load(),
		MinFreeBytes:            max(n.opts.MinFreeBytes, 0),
		SnapshotSeconds:         n.snapshots.seconds.Snapshot(),
		SnapshotFailures:        n.snapshots.failures.Load(),
		SnapshotError:           n.snapshots.dueFailure(),
		PeerTLSError:            n.port.TLSReloadError(),
		PeerCertificateEnd:      expiry.End,
		PeerCertificateWarning:  expiry.Warning,
		PeerConnectionsRejected: n.port.Rejected.Load(),
		PeerDialsRejected:       n.port.DialsRejected.Load(),
		Elections:               n.view.elections.list(),
		PeerRequests:            n.port.Requests.Load(), PeerBusy: n.port.Full.Load(),
	}
}
