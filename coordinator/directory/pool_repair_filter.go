package directory

import (
	"encoding/binary"
	"fmt"
	"math/bits"
)

// This file implements the Bloom filter of a pool repair (Listing.Filter). Listing a pool takes minutes, so a listing
// can be older than an applied event. The filter records the chunks that events change meanwhile, and the repair skips
// those chunks. The filter is replicated, so its hash function and its constants must not change.

const (
	// minFilterLog2 and maxFilterLog2 bound the base-2 logarithm of the filter's size in bits: 256 KiB to 16 MiB.
	minFilterLog2 = 21
	maxFilterLog2 = 27
	// filterBitsPerChunk is the filter size that each changed chunk needs for a false-positive rate of about 0.1%.
	filterBitsPerChunk = 20
)

// FilterBits returns Repair.Bits for a table of placements with the given number of keys. A larger pool takes longer to
// list, so the filter is sized to let all keys change during the repair, up to a maximum size.
func FilterBits(keys int64) uint8 {
	sizeLog2 := bits.Len64(uint64(keys) * filterBitsPerChunk)
	return uint8(min(max(sizeLog2, minFilterLog2), maxFilterLog2))
}

// checkFilterSize returns an error if a filter from a snapshot has a size that no Begin step can produce.
func (l *Listing) checkFilterSize() error {
	sizeBytes := len(l.Filter)
	if sizeBytes == 0 {
		return nil
	}
	isPowerOfTwo := bits.OnesCount(uint(sizeBytes)) == 1
	if !isPowerOfTwo || sizeBytes < 1<<minFilterLog2/8 || sizeBytes > 1<<maxFilterLog2/8 {
		return fmt.Errorf("a repair with a filter of %d bytes", sizeBytes)
	}
	return nil
}

// filterPositions returns the indexes of the filter bits for a chunk hash. The repair's term and number seed the hash
// function, so a false positive of one repair is unlikely to recur in the next.
func (l *Listing) filterPositions(hash []byte) (positions [4]uint32) {
	sum := l.Term<<32 ^ l.Number
	for len(hash) > 0 {
		var word [8]byte
		copied := copy(word[:], hash)
		hash = hash[copied:]
		high, low := bits.Mul64(sum^binary.LittleEndian.Uint64(word[:])^0xa0761d6478bd642f, 0xe7037ed1a0b428db)
		sum = high ^ low
	}
	// Double hashing derives all positions from the two halves of sum.
	first := uint32(sum)
	stride := uint32(sum>>32 | 1)
	mask := uint32(len(l.Filter)*8 - 1)
	for i := range positions {
		positions[i] = (first + uint32(i)*stride) & mask
	}
	return positions
}

// mayHaveChanged reports whether the filter contains a chunk hash. False positives are possible.
func (l *Listing) mayHaveChanged(hash []byte) bool {
	for _, bit := range l.filterPositions(hash) {
		if l.Filter[bit/8]&(1<<(bit%8)) == 0 {
			return false
		}
	}
	return true
}

// addChanged adds a chunk hash to the filter, and counts it unless the filter already contains it.
func (l *Listing) addChanged(hash []byte) {
	if l.mayHaveChanged(hash) {
		return
	}
	for _, bit := range l.filterPositions(hash) {
		l.Filter[bit/8] |= 1 << (bit % 8)
	}
	l.Changed++
}

// recordChangedChunks adds the chunks that a batch stores or deletes to the filter, if their pool is being repaired. It
// ends the repair once the filter is too full to be selective. The caller holds d.mu.
func (d *Directory) recordChangedChunks(b *Batch) {
	listing := &d.repairs.Listing
	changesKeys := b.Type == Store || b.Type == Delete
	if !listing.inProgress() || !changesKeys || !listing.includes(&b.Holder) {
		return
	}
	for i := range b.Runs {
		run := &b.Runs[i]
		width := b.Families[run.Family].Width
		for hashes := run.Hashes; len(hashes) >= max(width, 1); hashes = hashes[width:] {
			listing.addChanged(hashes[:width])
		}
	}
	capacity := int64(len(listing.Filter)) * 8 / filterBitsPerChunk
	if listing.Changed > capacity {
		listing.end()
	}
}

// ChangedDuringRepair reports whether events may have stored or deleted a chunk in the pool under repair since that
// repair began. It returns false if no pool repair is in progress.
func (d *Directory) ChangedDuringRepair(hash []byte) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	listing := &d.repairs.Listing
	return listing.inProgress() && listing.mayHaveChanged(hash)
}
