package heal

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// poolDirectory is the part of *directory.Directory that L2 repairs use.
type poolDirectory interface {
	AdmitFamily(family *chunks.Family, numKeys int) bool
	ChangedDuringRepair(hash []byte) bool
	Chunks() *chunks.Table
	IncompletePool(p directory.Pool) (directory.IncompletePool, bool)
	MountingServer(id string, p directory.Pool) (directory.Server, bool)
	MountingServers(p directory.Pool) []directory.Server
	RepairState() directory.RepairState
}

// streamDirectory is the part of *directory.Directory that the adopter uses.
type streamDirectory interface {
	KnowsLevel4() bool
	Server(id string) (directory.Server, bool)
}
