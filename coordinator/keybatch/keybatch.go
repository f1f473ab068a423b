// Package keybatch collects the keys for one log entry that corrects the index.
package keybatch

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
)

const (
	// targetBytes is the estimated size at which an entry is full.
	targetBytes = 256 << 10
	// keyOverheadBytes is the maximum encoded size of a key, without its model name, salt and tags.
	keyOverheadBytes = 128
)

// Batch holds the keys for one entry. The zero value is empty.
type Batch struct {
	keys  []chunks.Key
	sizes []int64 // of the keys' objects
	bytes int     // an upper estimate of the encoded size
}

// Add appends a key with the size of its object, even if the batch is full. It does not copy key.Hash.
func (b *Batch) Add(key chunks.Key, size int64) {
	b.keys = append(b.keys, key)
	b.sizes = append(b.sizes, size)
	b.bytes += keyOverheadBytes + len(key.Model) + len(key.Salt) + len(key.Tags)
}

// Empty reports whether the batch has no keys.
func (b *Batch) Empty() bool { return len(b.keys) == 0 }

// Full reports whether the entry should be committed before further keys are added.
func (b *Batch) Full() bool { return b.bytes >= targetBytes }

// Take returns the keys in the form that log entries use, and empties the batch.
func (b *Batch) Take() (set directory.KeySet) {
	set.Families, set.Runs = mpfsm.Runs(b.keys, b.sizes)
	*b = Batch{}
	return set
}
