package heal

import (
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// targetEntryBytes is the estimated size at which a log entry with index corrections takes no more keys.
	targetEntryBytes = 256 << 10
	// keyOverheadBytes is the maximum encoded size of a key in a log entry, excluding its model name, salt and tags.
	keyOverheadBytes = 128
)

// keyBatch collects the keys that one log entry will add to the index or remove from it. The zero value is empty.
type keyBatch struct {
	// keys holds the keys in the order in which they were added.
	keys []chunks.Key
	// sizes holds the size in bytes of the cached object of each element of keys.
	sizes []int64
	// entryBytes is an upper estimate of the encoded size of the keys.
	entryBytes int
}

// add appends a key and the size in bytes of its cached object, even if the batch is full. It does not copy key.Hash.
func (b *keyBatch) add(key chunks.Key, size int64) {
	b.keys = append(b.keys, key)
	b.sizes = append(b.sizes, size)
	b.entryBytes += keyOverheadBytes + len(key.Model) + len(key.Salt) + len(key.Tags)
}

// empty reports whether the batch has no keys.
func (b *keyBatch) empty() bool { return len(b.keys) == 0 }

// full reports whether the estimated size of the log entry has reached targetEntryBytes.
func (b *keyBatch) full() bool { return b.entryBytes >= targetEntryBytes }

// take returns the keys and sizes in the run-length form that log entries use, and empties the batch.
func (b *keyBatch) take() (set directory.KeySet) {
	set.Families, set.Runs = coordinator.Runs(b.keys, b.sizes)
	*b = keyBatch{}
	return set
}
