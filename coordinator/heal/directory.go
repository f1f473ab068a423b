package heal

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prefixstore"
)

// poolDirectory is the part of *directory.Directory that the repair of L2 pools uses.
type poolDirectory interface {
	AdmitFamily(family *chunks.Family, numKeys int) bool
	ChangedDuringRepair(hash []byte) bool
	Chunks() *chunks.Table
	CountUnreachableServers(p directory.Pool) (count int)
	IncompletePool(p directory.Pool) (directory.IncompletePool, bool)
	IncompletePools() []directory.IncompletePool
	MountingServer(id string, p directory.Pool) (directory.Server, bool)
	MountingServers(p directory.Pool) []directory.Server
	RepairState() directory.RepairState
}

// l1Directory is the part of *directory.Directory that the repair of L1 gaps uses.
type l1Directory interface {
	AdmitFamily(family *chunks.Family, numKeys int) bool
	ChunkSize() int64
	Chunks() *chunks.Table
	KnowsLevel4() bool
	Prefixes() *prefixstore.Store
	Server(id string) (directory.Server, bool)
	StreamState(id string) (directory.StreamState, bool)
	Streams() []directory.Stream
}

// streamDirectory is the part of *directory.Directory that the adopter uses.
type streamDirectory interface {
	KnowsLevel4() bool
	Server(id string) (directory.Server, bool)
}
