package servers

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prefixstore"
	"github.com/kvctrl/kvctrl/registry"
)

// This file declares what each part of the package reads from the directory. *directory.Directory implements all of
// these interfaces. None of them can apply an entry: the package changes the directory only through the log.

// serverFinder looks up the registration of an MP server.
type serverFinder interface {
	// Server returns the registration of the server with the given ID.
	Server(id string) (server directory.Server, registered bool)
}

// tokenView provides the token IDs and the parents of chunks.
type tokenView interface {
	// Prefixes returns the store of the chunks' token IDs and parents.
	Prefixes() *prefixstore.Store
	// ChunkSize returns the fleet's number of tokens per chunk, or 0 if it is not known yet.
	ChunkSize() int64
}

// fleetView is the part of the directory from which jobs learn which servers exist and whether they can be used.
type fleetView interface {
	serverFinder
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
	// MarkedServers returns the IDs of the servers that are marked as draining, drained or warming.
	MarkedServers() []string
	// SentTokenIDs reports whether this replica has received token IDs from a server.
	SentTokenIDs(id string) bool
}

// indexView is the part of the directory from which jobs learn where chunks are stored, and whether lost cache
// events make that index unreliable for a server.
type indexView interface {
	// Chunks returns the index of where each chunk is stored.
	Chunks() *chunks.Table
	// Scope returns the parameters for a scan of the chunks that were used within window before now.
	Scope(now registry.Micros, window time.Duration) chunks.Scope
	// Footprints returns, by server ID, the bytes that each server holds in each tier.
	Footprints(now registry.Micros, window time.Duration) map[string]chunks.Footprint
	// Standing returns the assessment of whether copies on a server can be trusted.
	Standing(id string) directory.Standing
	// IndexState returns whether the index of a server is complete, incomplete or unknown.
	IndexState(id string) directory.IndexState
	// StreamState returns the position of a server's stream of cache events.
	StreamState(id string) (directory.StreamState, bool)
	// ObserveDeletes notifies observer of L1 deletes until stop is called.
	ObserveDeletes(observer directory.DeleteObserver) (stop func())
}

// jobTableView is the part of the directory that holds the replicated moves, drains and warm-ups.
type jobTableView interface {
	// KnowsLevel4 reports whether the cluster has reached format level 4, from which on jobs are replicated.
	KnowsLevel4() bool
	// Job returns the job with the given ID.
	Job(id string) (directory.Job, bool)
	// ActiveJobs returns the jobs that are running or still mark their server.
	ActiveJobs() []directory.Job
	// NewestJobs returns the newest jobs for which match is true, at most limit.
	NewestJobs(match func(*directory.Job) bool, limit int) []directory.Job
}

// jobView is the read-only view of the directory that running moves, drains and warm-ups use.
type jobView interface {
	fleetView
	indexView
	tokenView
	jobTableView
}

// level3View is the read-only view of the directory that level3Jobs uses. A copy mark is the record of a drain or
// warm-up in a server's registration metadata.
type level3View interface {
	serverFinder
	jobTableView
	// Process returns the identity of a server's current process.
	Process(id string) (process directory.ServerProcess, registered bool)
	// MarkedServers returns the IDs of the servers that are marked as draining, drained or warming.
	MarkedServers() []string
	// ResumableCopyMarks returns the former marks of the servers that have registered again without a restart.
	ResumableCopyMarks() map[string]directory.CopyMark
	// DetachedCopyMark returns the mark that a server had when its previous registration ended.
	DetachedCopyMark(id string) directory.CopyMark
}
