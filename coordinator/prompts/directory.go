package prompts

import (
	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
)

// Directory is the part of *directory.Directory that a Finder uses.
type Directory interface {
	Attached() *attached.Table
	BatchStats() directory.BatchStats
	ChunkSize() int64
	Chunks() *chunks.Table
	Incarnation(instance string) int64
	LimitToEngines(found []chunks.Prefix) ([]chunks.Prefix, []directory.Shortfall)
	Members() *directory.Members
	MultiNode(id string) bool
	Prefixes() *prefixstore.Store
	SuspectOrDraining(id string) bool
}
