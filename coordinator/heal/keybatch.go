package heal

import (
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// targetEntryBytes is the approximate maximum size of an entry with corrections.
	targetEntryBytes = 256 << 10
	// keyOverheadBytes is the most that a key takes in an entry, apart from its names.
	keyOverheadBytes = 128
)

// keyBatch collects the keys of one log entry.
type keyBatch struct {
	keys       []chunks.Key
	sizes      []int64 // of the cached objects
	entryBytes int
}

func (b *keyBatch) add(key chunks.Key, size int64) {
	b.keys = append(b.keys, key)
	b.sizes = append(b.sizes, size)
	b.entryBytes += keyOverheadBytes + len(key.Model) + len(key.Salt) + len(key.Tags)
}

func (b *keyBatch) empty() bool { return len(b.keys) == 0 }

func (b *keyBatch) full() bool { return b.entryBytes >= targetEntryBytes }

// take returns the keys and empties the batch.
func (b *keyBatch) take() (set directory.KeySet) {
	set.Families, set.Runs = coordinator.Runs(b.keys, b.sizes)
	*b = keyBatch{}
	return set
}
