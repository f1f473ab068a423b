package chunks

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/fixedtext"
)

// Digest is a checksum of a table's contents, by which replicas are compared. It covers the placements, the set of
// hidden servers and the LRU clock, and does not depend on the order of insertion.
//
// Access counts and times of last use are not covered, because Table.Drop discards some of them without visiting their
// rows.
type Digest [16]byte

// Digest returns the checksum of the table's current contents.
//
// Cost: linear in the number of holders. No rows are read.
func (t *Table) Digest() Digest {
	t.mu.RLock()
	input := t.captureDigestInput()
	t.mu.RUnlock()
	return input.compute(fixedtext.Quote)
}

// digestInput is a copy of the state that a Digest covers, so that the hashing can run without the table's lock.
type digestInput struct {
	lruClock uint64
	hidden   []string       // IDs of the hidden servers, sorted
	holders  []holderDigest // holders that have placements, in any order
}

// holderDigest is a holder with the checksum of its placements.
type holderDigest struct {
	*Holder
	digest uint64 // holderState.digest
}

// captureDigestInput copies the state that a Digest covers. The caller must hold t.mu.
func (t *Table) captureDigestInput() digestInput {
	input := digestInput{lruClock: t.lruClock, hidden: slices.Sorted(maps.Keys(t.hidden))}
	for id := range t.holders.entries {
		if holder := &t.holders.entries[id].value; len(holder.usage) > 0 {
			input.holders = append(input.holders, holderDigest{Holder: holder.Holder, digest: holder.digest})
		}
	}
	return input
}

// compute returns the Digest of the captured state. It hashes each item separately and adds up the hashes, so the order
// of the holders does not matter. The format strings are part of the digest and must never change.
func (in *digestInput) compute(quote func(string) string) (digest Digest) {
	var low, high uint64
	var item []byte
	addItem := func(format string, args ...any) {
		item = fmt.Appendf(item[:0], format, args...)
		hash := sha256.Sum256(item)
		low += binary.LittleEndian.Uint64(hash[:])
		high += binary.LittleEndian.Uint64(hash[8:])
	}
	addItem("clock %d", in.lruClock)
	for _, instance := range in.hidden {
		addItem("hidden %s", quote(instance))
	}
	for _, h := range in.holders {
		addItem("%s %d %d %s %t %d", quote(h.Instance), h.Incarnation, h.Tier, quote(h.Backend), h.Shared, h.digest)
	}
	binary.LittleEndian.PutUint64(digest[:], low)
	binary.LittleEndian.PutUint64(digest[8:], high)
	return digest
}
