package heal

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prefixstore"
)

// poolDirectory is the part of *directory.Directory, the replicated index, that L2 repairs use. An L2 repair makes the
// index of a pool match the keys that the pool really holds. A pool is the storage behind an L2 adapter, either private
// to one MP server or shared by several.
type poolDirectory interface {
	// AdmitFamily reports whether L2 keys of a family (keys that differ only in hash and rank) may be written to the
	// log now. Tags are rejected below format level 3, and new tags also at the limit of distinct tags. A rejection is
	// reported and counted as numKeys omitted keys.
	AdmitFamily(family *chunks.Family, numKeys int) bool
	// ChangedDuringRepair reports whether cache events may have stored or deleted a chunk in the L2 pool under repair
	// since the repair began. It returns false if no L2 repair is in progress.
	ChangedDuringRepair(hash []byte) bool
	// Chunks returns the index of the keys that each MP server and L2 pool holds.
	Chunks() *chunks.Table
	// CountUnreachableServers returns the number of MP servers that have mounted an L2 pool but cannot receive
	// requests, because they are not registered or are known only from a restored backup.
	CountUnreachableServers(p directory.Pool) (count int)
	// IncompletePool returns the mark that the index of an L2 pool may be wrong, or false if the index is complete.
	IncompletePool(p directory.Pool) (directory.IncompletePool, bool)
	// IncompletePools returns the L2 pools whose index may be wrong, for example after lost cache events.
	IncompletePools() []directory.IncompletePool
	// MountingServer returns the MP server with an ID and true if the server is registered, uses the L2 pool p, and is
	// not known only from a restored backup.
	MountingServer(id string, p directory.Pool) (directory.Server, bool)
	// MountingServers returns, sorted by ID, the registered MP servers that use an L2 pool, except those that are known
	// only from a restored backup.
	MountingServers(p directory.Pool) []directory.Server
	// RepairState returns the repair counters and, in Listing, the current L2 repair. Listing.Changed is -1 if no L2
	// repair is in progress.
	RepairState() directory.RepairState
}

// l1Directory is the part of *directory.Directory, the replicated index, that L1 repairs use. An L1 repair corrects the
// index of an MP server's L1 after some of the server's cache events were lost.
type l1Directory interface {
	// AdmitFamily reports whether L1 keys of a family (keys that differ only in hash and rank) may be written to the
	// log now. Tags are rejected below format level 3, and new tags also at the limit of distinct tags. A rejection is
	// reported and counted as numKeys omitted keys.
	AdmitFamily(family *chunks.Family, numKeys int) bool
	// ChunkSize returns the number of tokens per chunk, or 0 if it is not known yet.
	ChunkSize() int64
	// Chunks returns the index of the keys that each MP server holds in L1 and L2.
	Chunks() *chunks.Table
	// KnowsLevel4 reports whether the cluster has reached log format level 4, which the entries of L1 repairs need.
	KnowsLevel4() bool
	// Prefixes returns this replica's store of the token IDs and the parent (preceding chunk) of each chunk.
	Prefixes() *prefixstore.Store
	// Server returns the MP server with an ID, or false if the server is not registered.
	Server(id string) (directory.Server, bool)
	// StreamState returns the position of an MP server's event stream (its numbered batches of cache events), the
	// process that sends it, and whether events were lost. It returns false if the server has no stream.
	StreamState(id string) (directory.StreamState, bool)
	// Streams returns a summary of the event stream (the numbered batches of cache events) of each MP server that has
	// neither expired nor deregistered.
	Streams() []directory.Stream
}

// streamDirectory is the part of *directory.Directory that the adopter uses. The adopter is the leader's task that
// assigns each MP server's event stream to the server's running process, for example after a delayed batch of an exited
// process has taken the stream over.
//
// An event stream is an MP server's numbered sequence of batches of cache events. Only the batches of the process that
// owns the stream are applied. The stream carries both L1 and L2 events.
type streamDirectory interface {
	// KnowsLevel4 reports whether the cluster has reached log format level 4, which is needed to change the process
	// from which an MP server's cache events are accepted.
	KnowsLevel4() bool
	// Server returns the MP server with an ID, or false if the server is not registered.
	Server(id string) (directory.Server, bool)
}
