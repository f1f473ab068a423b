package jobs

import (
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/coordinator/storage/inspect"
	"github.com/kvctrl/kvctrl/registry"
)

// Env is what the planners of all jobs read.
type Env struct {
	Directory Directory
	// Tokens provides the token IDs of chunks. The default reads the directory's prefix store.
	Tokens Tokens
	// Inspector lets purges verify their result. Only they need it.
	Inspector *inspect.Inspector
	// EventsBlocked reports whether cache events are known not to reach the leader, or some that were published before
	// until may still be unread. It may be nil.
	EventsBlocked func(until time.Time) bool
	// ClusterTime converts the time of a step to the cluster's time. The default returns it unchanged.
	ClusterTime func(now time.Time) time.Time
	// PageSize is the most chunks that a drain or warm-up takes on in one pass. The default is 524,288.
	PageSize int
	Logger   hclog.Logger
}

// Timestamp returns the cluster time of a step, for the replicated state and for comparisons with it.
func (env *Env) Timestamp(now time.Time) registry.Micros {
	if env.ClusterTime != nil {
		now = env.ClusterTime(now)
	}
	return registry.Micros(now.UnixMicro())
}

// eventsBlocked reports whether a server's silence may hide changes from before the given time, although none of its
// reports has been late. With the zero time, it reports only an outage.
func (env *Env) eventsBlocked(before time.Time) bool {
	if !before.IsZero() {
		before = before.Add(directory.ReportLag)
	}
	return env.EventsBlocked != nil && env.EventsBlocked(before)
}

// Tokens provides the token IDs and the parent of a chunk, by chunk hash.
type Tokens interface {
	// Parent returns the hash of the preceding chunk, or "" for the first chunk of a prompt. known is false if the
	// token IDs or the parent of the chunk are unknown.
	Parent(hash string) (parent string, known bool)
	// Append appends the token IDs of a chunk to dst. It returns dst unchanged if they cannot be read.
	Append(dst []uint32, hash string) []uint32
}

// Directory is the read-only part of *directory.Directory that jobs use.
type Directory interface {
	purgeDirectory

	// Server returns the registration of the server with the given ID.
	Server(id string) (server directory.Server, registered bool)

	// State returns a snapshot that includes all registered servers.
	State() directory.State
	// ProcessState returns whether a server process is still running, and its current registration ID.
	ProcessState(process directory.ServerProcess) (state directory.ProcessState, registrationID uint64)
	// Capacities returns the storage sizes that the servers have declared.
	Capacities() []directory.Capacity
	// MultiNode reports whether a server holds one node's share of a multi-node engine's KV cache.
	MultiNode(id string) bool
	// Draining reports whether a server is draining or drained.
	Draining(id string) bool
	// WithdrawnFromP2P reports whether the other servers are told to drop a server as their peer.
	WithdrawnFromP2P(id string) bool
	// P2PTransportsDiffer reports whether two servers are known to be unable to read from each other.
	P2PTransportsDiffer(a, b string) bool
	// SentTokenIDs reports whether this replica has received token IDs from a server.
	SentTokenIDs(id string) bool
	// OmitsTokenIDs reports whether a server has stored new chunks, and never with token IDs.
	OmitsTokenIDs(id string) bool

	// Attached returns what this replica knows of the engines of each server.
	Attached() *attached.Table
	// Chunks returns the index of where each chunk is stored.
	Chunks() *chunks.Table
	// Scope returns the parameters for a scan of the chunks that were used within window before now.
	Scope(now registry.Micros, window time.Duration) chunks.Scope
	// Standing returns the assessment of whether copies on a server can be trusted.
	Standing(id string) directory.Standing
	// IndexState returns whether the index of a server is complete, incomplete or unknown.
	IndexState(id string) directory.IndexState
	// StreamState returns the position of a server's stream of cache events.
	StreamState(id string) (directory.StreamState, bool)

	// Prefixes returns the store of the chunks' token IDs and parents.
	Prefixes() *prefixstore.Store
	// ChunkSize returns the fleet's number of tokens per chunk, or 0 if it is not known yet.
	ChunkSize() int64

	// Job returns the job with the given ID.
	Job(id string) (directory.Job, bool)
	// ActiveJobs returns the jobs that are running or still mark their server.
	ActiveJobs() []directory.Job
	// NewestJobs returns the newest jobs for which match is true, at most limit.
	NewestJobs(match func(*directory.Job) bool, limit int) []directory.Job
}
