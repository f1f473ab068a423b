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
	Server(id string) (server directory.Server, registered bool)
}

// tokenView provides the token IDs and the parents of chunks.
type tokenView interface {
	Prefixes() *prefixstore.Store
	ChunkSize() int64
}

// poolView describes how servers access their L2 pools.
type poolView interface {
	Adapters(id string) (backends []string)
	Incarnation(id string) int64
}

// evictionView is what the evictor needs to choose chunks, and the servers that delete them.
type evictionView interface {
	poolView
	Chunks() *chunks.Table
	HasQuotas() bool
	Limit(salt string) int64
	Pinned(key chunks.Key) (count int64)
	Mounts(id string, pool directory.Pool) (directory.Server, bool)
	Mounting(pool directory.Pool) []directory.Server
}

// fleetView describes the servers that a job can use.
type fleetView interface {
	serverFinder
	State() directory.State
	ProcessState(process directory.ServerProcess) (state directory.ProcessState, registrationID uint64)
	Capacities() []directory.Capacity
	MultiNode(id string) bool
	Draining(id string) bool
	AllCopying() []string
	SentTokenIDs(id string) bool
}

// indexView provides the index of chunks, and the evidence of how far a job can rely on the index.
type indexView interface {
	Chunks() *chunks.Table
	Scope(now registry.Micros, window time.Duration) chunks.Scope
	Worth(now registry.Micros, window time.Duration) map[string]chunks.Worth
	Standing(id string) directory.Standing
	IndexState(id string) directory.IndexState
	StreamState(id string) (directory.StreamState, bool)
	ObserveDeletes(observer directory.DeleteObserver) (stop func())
}

// jobTableView provides the replicated jobs.
type jobTableView interface {
	KnowsLevel4() bool
	Job(id string) (directory.Job, bool)
	ActiveJobs() []directory.Job
	NewestJobs(match func(*directory.Job) bool, limit int) []directory.Job
}

// jobView is what moves, drains and warm-ups need while they run.
type jobView interface {
	fleetView
	indexView
	tokenView
	jobTableView
}

// level3View is what level3Jobs needs to keep jobs and their marks below format level 4.
type level3View interface {
	serverFinder
	jobTableView
	Process(id string) (process directory.ServerProcess, registered bool)
	AllCopying() []string
	CutOff() map[string]directory.Copying
	Dropped(id string) directory.Copying
}
