package chunks

import (
	"iter"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// The methods in this file enumerate the whole table. Each reads all rows once, without blocking the writer for long,
// so none of them sees a consistent snapshot: a key that changes concurrently may be missed or seen twice.

// Keys returns the number of distinct keys that have a visible placement.
//
// Cost: Keys reads all rows, without blocking the writer for long.
func (t *Table) Keys() (count int64) {
	countRanks := func(_ uint32, _ *rows.Row, ranks uint16) { count += int64(bits.OnesCount16(ranks)) }
	t.scanRows(nil, countRanks, alwaysContinue)
	return count
}

// Walk calls visit for each key that has a visible placement in the same storage as h. For a shared pool, that includes
// the keys that other servers reported. The key's hash is valid until visit returns.
//
// Cost: Walk reads all rows, without blocking the writer for long. A key that changes concurrently may be missed or
// visited twice.
func (t *Table) Walk(h Holder, visit func(Key)) {
	storage := h.storageKey()
	inStorage := func(other *Holder) bool {
		return other.Backend == storage.backend && other.storageKey() == storage // The first test is a fast path.
	}
	for chunk := range t.scanChunks(inStorage) {
		for ranks := chunk.rankMask; ranks != 0; ranks &= ranks - 1 {
			kvRank := JoinRank(chunk.Ranks, bits.TrailingZeros16(ranks))
			visit(chunk.Key(chunk.hash[:chunk.Width], kvRank))
		}
	}
}

// WalkL1 calls visit for each visible placement in the private L1 of the given servers. The key's hash is valid until
// visit returns.
//
// Cost: WalkL1 reads all rows, without blocking the writer for long. A placement that changes concurrently may be
// missed.
func (t *Table) WalkL1(instances map[string]bool, visit func(holder *Holder, key Key)) {
	type heldChunk struct {
		scannedChunk
		holder *Holder
	}
	match := func(h *Holder) bool { return h.Tier == L1 && !h.Shared && instances[h.Instance] }
	var batch []heldChunk
	collect := func(rowNum uint32, row *rows.Row, _ uint16) {
		for _, record := range t.rows.Records(row) {
			holder := t.holders.entries[record.Holder()].value.Holder
			if !t.isVisible(record.Holder()) || !match(holder) {
				continue
			}
			chunk := scannedChunk{Family: t.families.entries[row.Family()].key, rankMask: record.Ranks()}
			t.appendHash(chunk.hash[:0], row, t.longHashes[rowNum]) // Fills the array in place.
			batch = append(batch, heldChunk{scannedChunk: chunk, holder: holder})
		}
	}
	visitBatch := func() bool {
		for i := range batch {
			chunk := &batch[i]
			for ranks := chunk.rankMask; ranks != 0; ranks &= ranks - 1 {
				kvRank := JoinRank(chunk.Ranks, bits.TrailingZeros16(ranks))
				visit(chunk.holder, chunk.Key(chunk.hash[:chunk.Width], kvRank))
			}
		}
		batch = batch[:0]
		return true
	}
	t.scanRows(match, collect, visitBatch)
}

// Rows yields the key family and the chunk hash of each row that has a visible placement, so a chunk appears once for
// each family in which it is stored. Both values are valid until the next iteration.
//
// Cost: Rows reads all rows, without blocking the writer for long.
func (t *Table) Rows() iter.Seq2[*Family, []byte] {
	return func(yield func(*Family, []byte) bool) {
		for chunk := range t.scanChunks(nil) {
			if !yield(&chunk.Family, chunk.hash[:chunk.Width]) {
				return
			}
		}
	}
}

// HashesIncludingHidden yields the hash of each chunk that has a placement, visible or hidden, once for each key family
// in which the chunk is stored. A hash is valid until the next iteration.
//
// Cost: HashesIncludingHidden reads all rows, without blocking the writer for long.
func (t *Table) HashesIncludingHidden() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		var hashes []byte // concatenated hashes of the current batch
		var ends []int    // end offset of each hash in hashes
		notDropped := func(record rows.Record) bool { return !t.holderAttrs[record.Holder()].dropped }
		rowNum := uint32(1)
		for more := true; more; {
			hashes = hashes[:0]
			ends = ends[:0]
			t.mu.RLock()
			tableEnd := t.rows.End()
			for batchEnd := min(tableEnd, rowNum+scanRowsPerLock); rowNum < batchEnd; rowNum++ {
				row := t.rows.At(rowNum)
				if slices.ContainsFunc(t.rows.Records(row), notDropped) {
					hashes = t.appendHash(hashes, row, t.longHashes[rowNum])
					ends = append(ends, len(hashes))
				}
			}
			t.mu.RUnlock()
			start := 0
			for _, end := range ends {
				if !yield(hashes[start:end]) {
					return
				}
				start = end
			}
			more = rowNum < tableEnd
		}
	}
}

// Claims yields the hash of each visible chunk once for each namespace and kind of engine that stores it. LMCache's
// statistics call such a pair of a chunk and a namespace a claim. To avoid duplicates, Claims considers only object
// group 0 and ranks 0 to 15. A hash is valid until the next iteration.
//
// Cost: Claims reads all rows, without blocking the writer for long.
func (t *Table) Claims() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for family, hash := range t.Rows() {
			if family.Group != 0 || !family.startsAtRankZero() {
				continue
			}
			if !yield(hash) {
				return
			}
		}
	}
}
