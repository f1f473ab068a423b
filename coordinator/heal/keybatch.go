package heal

import (
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// targetEntryBytes is the estimated size at which a log entry with corrections of the L1 or L2 index takes no more
	// keys.
	targetEntryBytes = 256 << 10
	// keyOverheadBytes is the maximum encoded size of a key in a log entry that corrects the L1 or L2 index, excluding
	// its model name, salt and tags.
	keyOverheadBytes = 128
)

// keyBatch collects the keys that one log entry will add to the L1 or L2 index or remove from it. The zero value is
// empty.
type keyBatch struct {
	// keys holds the keys for one log entry that corrects the index, in the order in which they were added.
	keys []chunks.Key
	// sizes holds the size in bytes of the cached object of each element of keys.
	sizes []int64
	// entryBytes is an upper estimate of the size in bytes of the keys when they are encoded in a log entry.
	entryBytes int
}

// add appends a key and the size in bytes of its cached object to the keys for the next L1 or L2 index correction, and
// increases the estimated size of that log entry. It does so even if the batch is full. It does not copy key.Hash.
func (b *keyBatch) add(key chunks.Key, size int64) {
	b.keys = append(b.keys, key)
	b.sizes = append(b.sizes, size)
	b.entryBytes += keyOverheadBytes + len(key.Model) + len(key.Salt) + len(key.Tags)
}

// empty reports whether no keys have been collected for the next L1 or L2 index correction.
func (b *keyBatch) empty() bool { return len(b.keys) == 0 }

// full reports whether the keys collected for one L1 or L2 index correction have reached targetEntryBytes, the
// estimated size at which the log entry should be committed.
func (b *keyBatch) full() bool { return b.entryBytes >= targetEntryBytes }

// take returns the keys and object sizes collected for one L1 or L2 index correction, in the run-length form that log
// entries use, and empties the batch.
func (b *keyBatch) take() (set directory.KeySet) {
	set.Families, set.Runs = coordinator.Runs(b.keys, b.sizes)
	*b = keyBatch{}
	return set
}
