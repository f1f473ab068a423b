package lmckpt

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// importDirectory is the part of *directory.Directory that a checkpoint import uses.
type importDirectory interface {
	AdmitFamily(family *chunks.Family, numKeys int) bool
	BatchStats() directory.BatchStats
	HasQuotas() bool
	ImportPosition() (directory.Position, bool)
	Pins(model, salt string, offset, limit int) (total int, page []directory.Pin)
	Prepare(b *directory.Batch)
	Streams() []directory.Stream
}
