package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/osutil/boltlog"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
	"github.com/kvctrl/kvctrl/registry"
)

// StateMachine is the replicated state.
//
// Order: Applied changes after a batch is applied, so a caller that has seen an index there
// also sees its effects. (raft's own AppliedIndex counts entries that were handed over,
// not applied.) raft's own entries (no-ops) never reach the state machine, so Applied may
// be slightly below the commit index although nothing is missing.
type StateMachine interface {
	raft.BatchingFSM
	// Applied returns the index of the last applied entry. Any goroutine.
	Applied() uint64
	// WaitApplied returns once Applied is at least index, or returns ctx's error.
	WaitApplied(ctx context.Context, index uint64) error
	// Check returns an error if an entry could not be applied. It is called before the
	// entry is proposed: an entry that is refused after it was committed stops every
	// replica for good. Any goroutine.
	Check(entry []byte) error
	// Level returns the format level of the state, and Since the lowest level at which an entry may be written. Any
	// goroutine.
	Level() int
	Since(entry []byte) int
	// Members returns the replicas that the state records. Any goroutine.
	Members() []registry.Member
	// Capture is Snapshot for consistency checks and repairs.
	Capture() (fsm.Captured, error)

	// Replacing returns the ID and progress of the backup that is being restored, if any. Any goroutine.
	Replacing() (id [16]byte, received uint64, ok bool)
	// Replaced returns a number that changes whenever a backup has replaced the state. Any goroutine.
	Replaced() uint64
	// AbortReplace discards an incomplete backup. It must not run concurrently with ApplyBatch.
	AbortReplace()
}

// LeaderTask is work that only the leader does.
//
// Run is called once per term, after the first entry of the term is applied. Its ctx is
// cancelled when leadership is lost or the node closes. Run must then return soon,
// because the next term waits for it. If it returns nil, it has nothing more to do in
// this term. If it returns an error, all leader tasks of the term end, and the node hands
// over leadership. If no other node takes it, the tasks start again after a pause.
type LeaderTask struct {
	Name string
	Run  func(ctx context.Context, term uint64) error
	// Pause, if set, is called before a planned change of leader, which waits for the task until the deadline.
	Pause func(deadline time.Time) Pause
}

// Options configure a Node. The zero value of each field is usable, except FSM.
type Options struct {
	// DataDir holds the log, the snapshots and the node's identity. Default
	// "kvctrl-data". It is created with mode 0700 and locked while the node runs.
	DataDir string
	// NodeID is the permanent id of this replica. Default: the id in the data directory,
	// or a new UUID that is stored there. An id that differs from the stored one is
	// refused.
	NodeID string
	// PeerAddr is the address that the peer port listens on. Default "127.0.0.1:9400".
	PeerAddr string
	// PeerAdvertise is the address that other replicas dial. Default: the address that
	// PeerAddr is bound to, which must then be a specific address, not a wildcard.
	PeerAdvertise string
	// URL is the REST URL under which others reach this replica.
	URL string
	// Network connects replicas. Default TCP.
	Network Network
	// PeerTLS enables mutual TLS on the peer port. Without it, the port trusts anybody
	// who can reach it.
	PeerTLS PeerTLS
	// PeerHandlers answer requests that other replicas of this cluster send over the peer
	// port, by path prefix ("/rest/"). Handlers get the whole path, and must limit the size of request bodies
	// themselves. "/cluster/" is reserved for the node.
	PeerHandlers map[string]http.Handler

	// Join lists the REST URLs of replicas whose cluster this node should join. All nodes
	// may use the same list, which may include the node itself. A node with data only
	// looks there for members that have moved.
	Join []string
	// BootstrapExpect is the number of replicas in Join that must see each other, with
	// none of them in a cluster, to form a new cluster. It must be more than half of
	// them. With 1, the node forms a cluster of one if Join is empty or contains only
	// URL. Otherwise it only joins, because a different URL that leads to this replica
	// may belong to a proxy, which could lead other replicas to themselves as well. With
	// 0, it never forms a cluster. Only used by a node without data.
	BootstrapExpect int
	// NoVote makes the node join as a permanent non-voter: it answers reads and accepts
	// worker events, but never counts for a majority and never leads. It requires Join,
	// and the node does not found a cluster. Only used by a node without data; a later
	// call of Join at the leader can give it a vote.
	NoVote bool
	// Unauthenticated says that the replica's clients need no credentials. A replica that does authenticate its clients
	// neither adds such a replica nor bootstraps a cluster with it, because it would open the cluster to everyone.
	Unauthenticated bool
	// Discover asks which replica answers at a REST URL. Required with Join.
	Discover func(ctx context.Context, url string) (Identity, error)
	// CheckReady reports whether the replica with the given ID is ready. It returns an error if that replica does not
	// respond at the REST URL. A replica without a leader uses it when the peer port is blocked. Optional.
	CheckReady func(ctx context.Context, nodeID, url string) (ready bool, err error)
	// ReadyDNSName is a DNS name that resolves to the addresses of the replicas that receive traffic, such as a
	// headless Service in Kubernetes. A replica that reaches no majority uses it to distinguish a partition from quorum
	// loss. Optional.
	ReadyDNSName string

	// FSM is the state that entries are applied to. Required.
	FSM StateMachine
	// FormatLevel is the newest format level that this replica lets the cluster write
	// (registry.Level1 and on). Default: the newest that this build reads. The level only
	// rises: once it is above this one, the limit has no effect.
	FormatLevel int
	// Version of this build, shown to operators at every replica.
	Version string

	// LogStore is "bolt" (default) or "wal". It cannot be changed for an existing data
	// directory.
	LogStore string
	// TimingFactor scales heartbeat and election timeout (500 ms) and lease (400 ms)
	// together, 0.4 to 20. Default 1. There is one factor because raft's safety and liveness
	// depend on the order of these timings. It is the same at all replicas.
	TimingFactor float64
	// CommitTimeout is how soon the followers of an idle cluster learn of a commit. Default 5 ms. Tests in virtual time
	// raise it, because the messages of an idle cluster would otherwise take most of their CPU time.
	CommitTimeout time.Duration

	// A snapshot is taken when the log since the last one is at least half as large as that
	// snapshot, and has SnapshotThreshold entries (default 65536) or SnapshotBytes bytes
	// (default 64 MiB). If that fails, the next attempt is SnapshotInterval later (default
	// 15 s).
	SnapshotThreshold uint64
	SnapshotBytes     int64
	SnapshotInterval  time.Duration
	// TrailingLogs is the largest number of entries that are kept behind a snapshot
	// (default 98304), for followers that are slightly behind, and for the older snapshot
	// in case the newest is damaged. It must be at least 1.5 times SnapshotThreshold.
	TrailingLogs uint64

	// MaxEntry is the largest size of an entry in bytes. Default 512 KiB.
	MaxEntry int
	// MaxInFlight is the largest number of outstanding proposals. Default 256; further
	// callers wait. MaxInFlight times MaxEntry limits their memory.
	MaxInFlight int
	// MinFreeBytes is the free disk space that the node needs. With less, it does not
	// start, or hands over leadership and stops. Default 128 MiB, -1 for no minimum.
	MinFreeBytes int64
	// BeforeBackup, if not nil, is called before the snapshot for a backup. Its error is only logged.
	BeforeBackup func(context.Context) error
	// MakeRoom deletes files that the process can do without. It is called as soon as the data directory is locked,
	// and whenever free space runs low. Only the IDs of the identity are set. Optional.
	MakeRoom func(Identity)
	// CheckInterval is the time between two consistency checks while this replica leads. With 0, it takes no part in
	// checks.
	CheckInterval time.Duration
	// SaveDiverged stores the snapshot of a diverged state before a repair replaces it, and returns the file's path.
	// Optional.
	SaveDiverged func(snapshot io.Reader) (path string, err error)
	// Companions is the store in the data directory that the companion files of local snapshots may refer to.
	// Optional.
	Companions companion.Store
	// StoreTimeout is how long a call to the log store may take before the disk is
	// considered dead. Default 10 s.
	StoreTimeout time.Duration

	LeaderTasks []LeaderTask
	Logger      hclog.Logger
	// OnFatal is called once when this node cannot continue, for example because the disk
	// fails, hangs or is full. It runs on its own goroutine and may call Close. The
	// process should end within a second, because until then a dead node may still be the
	// leader. The error says what to do; it is an ErrStore, ErrDiskSpace, ErrRemoved or
	// ErrTransferStuck. After ErrRemoved, the node still forwards to the leader until Close.
	OnFatal func(error)
}

// Names of log stores.
const (
	LogStoreBolt = disk.Bolt
	LogStoreWAL  = disk.WAL
)

func (o Options) withDefaults() Options {
	o.DataDir = cmp.Or(o.DataDir, "kvctrl-data")
	o.PeerAddr = cmp.Or(o.PeerAddr, "127.0.0.1:9400")
	o.LogStore = cmp.Or(o.LogStore, LogStoreBolt)
	o.TimingFactor = cmp.Or(o.TimingFactor, 1)
	o.SnapshotThreshold = cmp.Or(o.SnapshotThreshold, 1<<16)
	o.SnapshotBytes = cmp.Or(o.SnapshotBytes, 64<<20)
	o.SnapshotInterval = cmp.Or(o.SnapshotInterval, 15*time.Second)
	o.TrailingLogs = cmp.Or(o.TrailingLogs, 3<<15)
	o.MaxEntry = cmp.Or(o.MaxEntry, raft.SuggestedMaxDataSize)
	o.MaxInFlight = cmp.Or(o.MaxInFlight, 256)
	o.MinFreeBytes = cmp.Or(o.MinFreeBytes, diskspace.ReplicaMinimum)
	o.StoreTimeout = cmp.Or(o.StoreTimeout, 10*time.Second)
	o.FormatLevel = cmp.Or(o.FormatLevel, registry.NewestLevel)
	o.Join = distinctURLs(o.Join)
	if o.Network == nil {
		o.Network = peer.TCP{}
	}
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	return o
}

// distinctURLs removes the URLs that refer to the same replica as an earlier URL.
func distinctURLs(urls []string) []string {
	var out []string
	seen := map[string]bool{}
	for _, u := range urls {
		if !seen[normalizeURL(u)] {
			seen[normalizeURL(u)] = true
			out = append(out, u)
		}
	}
	return out
}

// optionErrors collects the validation errors of Options.
type optionErrors []error

// require records an error with the given message unless ok is true.
func (f *optionErrors) require(ok bool, format string, args ...any) {
	if !ok {
		*f = append(*f, fmt.Errorf(format, args...))
	}
}

// InCluster reports whether a data directory already belongs to a cluster. If so, its replica neither bootstraps nor
// joins.
func InCluster(dataDir string) bool {
	_, err := os.Stat(filepath.Join(dataDir, disk.ClusterIDFile))
	return err == nil
}

// Validate reports all errors in the options at once, those of the defaults included. Join, BootstrapExpect and
// NoVote need not fit together if DataDir belongs to a cluster.
func (o Options) Validate() error {
	o = o.withDefaults()
	var all optionErrors
	require := all.require
	require(o.FSM != nil, "no state machine given")
	require(o.NodeID == "" || disk.IDPattern.MatchString(o.NodeID),
		"node id %q: want 1 to 64 letters, digits, dots, dashes or underscores, the first a letter or digit", o.NodeID)
	require(o.LogStore == LogStoreBolt || o.LogStore == LogStoreWAL,
		"log store %q: want %q or %q", o.LogStore, LogStoreBolt, LogStoreWAL)
	require(len(o.URL) <= fsm.MaxName, "REST URL of %d bytes: want at most %d", len(o.URL), fsm.MaxName)
	require(len(o.PeerAdvertise) <= peer.MaxAddr && len(o.PeerAddr) <= peer.MaxAddr,
		"peer address of %d bytes: want at most %d", max(len(o.PeerAdvertise), len(o.PeerAddr)), peer.MaxAddr)
	hasAllTLSFiles := o.PeerTLS.Cert != "" && o.PeerTLS.Key != "" && o.PeerTLS.CA != ""
	require(!o.PeerTLS.Set() || hasAllTLSFiles,
		"peer TLS with certificate %q, key %q, CA %q: want all three or none",
		o.PeerTLS.Cert, o.PeerTLS.Key, o.PeerTLS.CA)
	for prefix, h := range o.PeerHandlers {
		isDirectory := strings.HasPrefix(prefix, "/") && strings.HasSuffix(prefix, "/") && len(prefix) > 1
		isReserved := strings.HasPrefix(prefix, "/cluster/")
		require(h != nil && isDirectory && !isReserved,
			"peer handler for %q: want a handler, and a path like \"/rest/\" that is not the node's own", prefix)
	}
	for _, u := range o.Join {
		parsed, err := url.Parse(u)
		require(err == nil && isHTTP(parsed) && parsed.Host != "",
			"replica %q to join: want a REST URL, like http://host:9000", u)
	}
	require(len(o.Join) == 0 || o.Discover != nil, "replicas to join require a Discover function")
	require(len(o.Join) <= members.MaxJoin, "%d replicas to join: want at most %d", len(o.Join), members.MaxJoin)
	require(o.BootstrapExpect >= 0,
		"bootstrap expect %d: want the number of replicas that form a cluster, or 0 to form none", o.BootstrapExpect)
	if !InCluster(o.DataDir) {
		all = append(all, o.validateFirstStart()...)
	}
	require(o.FormatLevel >= registry.Level1 && o.FormatLevel <= registry.NewestLevel,
		"format level %d: this build supports %d to %d", o.FormatLevel, registry.Level1, registry.NewestLevel)
	require(o.TimingFactor >= 0.4 && o.TimingFactor <= 20,
		"timing factor %v: want 0.4 to 20 (with a lower factor, ordinary pauses of a host look like a failed leader)",
		o.TimingFactor)
	require(o.SnapshotThreshold >= 16, "snapshot threshold %d: want at least 16 entries", o.SnapshotThreshold)
	require(2*o.TrailingLogs >= 3*o.SnapshotThreshold,
		"trailing logs %d: want at least 1.5 times the snapshot threshold %d, so that the previous snapshot can "+
			"replace a damaged one", o.TrailingLogs, o.SnapshotThreshold)
	require(o.SnapshotBytes >= 1<<20, "snapshot bytes %d: want at least 1 MiB", o.SnapshotBytes)
	require(o.SnapshotInterval >= 5*time.Millisecond, "snapshot interval %v: want at least 5ms", o.SnapshotInterval)
	require(o.MaxEntry >= 1024 && o.MaxEntry <= boltlog.MaxEntry,
		"largest entry %d: want 1 KiB to %d bytes", o.MaxEntry, boltlog.MaxEntry)
	require(o.MaxInFlight >= 1, "entries in flight %d: want at least 1", o.MaxInFlight)
	require(o.MinFreeBytes >= -1, "minimum free disk space %d: want a number of bytes, or -1 for no minimum",
		o.MinFreeBytes)
	require(o.StoreTimeout > 0, "log store timeout %v: want a positive duration", o.StoreTimeout)
	host, _, err := net.SplitHostPort(o.PeerAddr)
	require(err == nil, "peer address %q: want host:port", o.PeerAddr)
	if o.PeerAdvertise == "" {
		require(err != nil || !loopback.IsWildcard(host),
			"other replicas cannot connect to peer address %q: also set the address to advertise (--peer-advertise)",
			o.PeerAddr)
	} else {
		host, port, err := net.SplitHostPort(o.PeerAdvertise)
		require(err == nil && !loopback.IsWildcard(host) && port != "0",
			"advertised peer address %q: want a host:port that other replicas can dial", o.PeerAdvertise)
	}
	for i, task := range o.LeaderTasks {
		require(task.Name != "" && task.Run != nil, "leader task %d (%q): want a name and a function", i, task.Name)
	}
	if len(all) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrOptions, errors.Join(all...))
}

// validateFirstStart returns the option errors that prevent a replica without data from joining or bootstrapping a
// cluster.
func (o Options) validateFirstStart() (all optionErrors) {
	require := all.require
	named := len(o.Join)
	require(!o.NoVote || len(o.Join) > 0,
		"--no-vote without replicas to join: list the replicas of the cluster in --join")
	require(!o.NoVote || o.BootstrapExpect < 2,
		"--no-vote with --bootstrap-expect=%d: replicas that form a cluster must vote; remove one of the two flags",
		o.BootstrapExpect)
	if o.BootstrapExpect < 2 {
		return all
	}
	require(len(o.Join) > 0,
		"bootstrap expect %d without replicas to join: list all of them in --join, with the same list on each replica",
		o.BootstrapExpect)
	require(len(o.Join) == 0 || o.BootstrapExpect <= named+1,
		"bootstrap expect %d, but only %d replicas are listed in --join: list all of them", o.BootstrapExpect, named)
	require(2*o.BootstrapExpect > named,
		"bootstrap expect %d of %d replicas listed in --join could form two clusters: want at least %d",
		o.BootstrapExpect, named, named/2+1)
	return all
}

// formsAlone reports whether an empty node becomes a cluster of one at once.
func (o Options) formsAlone() bool {
	return o.BootstrapExpect == 1 && !o.NoVote && !slices.ContainsFunc(o.Join,
		func(u string) bool { return normalizeURL(u) != normalizeURL(o.URL) })
}

// normalizeURL reduces a URL to the part that identifies a replica.
func normalizeURL(u string) string {
	p, err := url.Parse(u)
	if err != nil {
		return u
	}
	return strings.ToLower(p.Scheme + "://" + p.Host)
}

// timeout is both raft's heartbeat timeout and its election timeout.
func (o Options) timeout() time.Duration {
	return time.Duration(float64(500*time.Millisecond) * o.TimingFactor)
}

// raftConfig returns raft's configuration. DESIGN.md explains where it departs from the
// defaults ("Where we depart from raft's practice").
func (o Options) raftConfig(nodeID string) *raft.Config {
	c := raft.DefaultConfig()
	c.ProtocolVersion = raft.ProtocolVersionMax
	c.LocalID = raft.ServerID(nodeID)
	c.HeartbeatTimeout = o.timeout()
	c.ElectionTimeout = o.timeout()
	c.LeaderLeaseTimeout = o.timeout() * 4 / 5 // close to the heartbeat timeout, because heartbeats share the main loop
	c.CommitTimeout = cmp.Or(o.CommitTimeout, 5*time.Millisecond)
	c.MaxAppendEntries = 64
	c.BatchApplyCh = false // with true, raft's enqueue timeout proves nothing
	c.ShutdownOnRemove = false
	c.TrailingLogs = o.TrailingLogs
	c.SnapshotThreshold = math.MaxUint64 // see shouldSnapshot
	c.NoLegacyTelemetry = true
	c.Logger = raftnet.QuietLogger(o.Logger.Named("raft"))
	return c
}

func isHTTP(u *url.URL) bool { return u.Scheme == "http" || u.Scheme == "https" }
