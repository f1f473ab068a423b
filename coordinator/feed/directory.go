package feed

import (
	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
)

// chunkDirectory is the part of *directory.Directory that a Feed uses.
type chunkDirectory interface {
	Attached() *attached.Table
	ChunkSize() int64
	Chunks() *chunks.Table
	Members() *directory.Members
	NotifyWatcher()
	Prefixes() *prefixstore.Store
	SuspectOrDraining(id string) bool
	Unwatch()
	Watch(w *chunks.Watch) bool
}
