package chunks

import (
	"math"
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Store records that a holder has stored the keys of the runs. An existing placement of a key in the same storage is
// replaced. A store in L2 also makes each chunk the most recently used. Only the writer may call Store.
func (t *Table) Store(h Holder, families []Family, runs []Run) {
	t.rows.PrepareMemory()
	t.mu.Lock()
	defer t.mu.Unlock()
	holderID := t.internHolder(h)
	t.forEachChunk(families, runs, internNew, func(key *rows.Chunk, op *chunkOp) {
		rowNum := t.findRowForUpdate(key)
		if rowNum == 0 {
			rowNum = t.allocRow(key, op.hash)
			t.rows.Index(rowNum, key.Sum)
		}
		row := t.rows.At(rowNum)
		t.stampMinute(row)
		if op.sizeID != 0 {
			t.putRecord(row, key.Sum, rows.NewRecord(holderID, op.sizeID, op.ranks))
		} else {
			t.putWithInferredSize(row, key.Sum, holderID, op.ranks)
		}
		if h.Tier == L2 {
			t.lruClock++
			row.SetLastUsed(t.lruClock)
		}
	})
	t.notifyWatch(families, runs)
}

// Delete removes the placements of the runs' keys from a holder's storage, and ignores keys that are not stored there.
// The holder's incarnation does not matter, and for a shared pool neither does the instance. Only the writer may call
// Delete.
func (t *Table) Delete(h Holder, families []Family, runs []Run) {
	t.mu.Lock()
	defer t.mu.Unlock()
	storageID := t.storages.ids[h.storageKey()]
	if storageID == 0 {
		return
	}
	t.forEachChunk(families, runs, skipNew, func(key *rows.Chunk, op *chunkOp) {
		rowNum := t.findRowForUpdate(key)
		if rowNum == 0 {
			return
		}
		row := t.rows.At(rowNum)
		t.removeRanks(row, key.Sum, storageID, op.ranks, noRecord)
		if row.Empty() {
			t.freeRow(rowNum, key.Sum)
		}
	})
	t.notifyWatch(families, runs)
}

// Access records reads of the runs' keys from a tier, and ignores keys that have no visible placement. A read from L2
// also makes the chunk the most recently used. Only the writer may call Access.
//
// Every rank of an engine reports its own read of a chunk. To count that as one access, only the reads by the lowest
// visible rank increase the chunk's access count.
func (t *Table) Access(tier Tier, families []Family, runs []Run) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.forEachChunk(families, runs, skipNew, func(key *rows.Chunk, op *chunkOp) {
		rowNum := t.rows.Find(key)
		if rowNum == 0 {
			return
		}
		row := t.rows.At(rowNum)
		var visibleRanks uint16
		for _, record := range t.rows.Records(row) {
			if t.isVisible(record.Holder()) {
				visibleRanks |= record.Ranks()
			}
			if visibleRanks&1 != 0 && visibleRanks&op.ranks != 0 {
				// More records cannot change the outcome. Stopping early matters for a system prompt, which has a
				// record for every server and is read all the time.
				break
			}
		}
		if op.ranks&visibleRanks == 0 {
			return
		}
		t.copyOnWrite(rowNum)
		lowestVisibleRank := visibleRanks & -visibleRanks
		if op.ranks&lowestVisibleRank != 0 {
			row.Accesses = uint32(min(uint64(row.Accesses)+uint64(op.run.Times), math.MaxUint32))
		}
		t.stampMinute(row)
		if tier == L2 {
			t.lruClock++
			row.SetLastUsed(t.lruClock)
		}
	})
}

// chunkOp holds the arguments of a Store, Delete or Access for one chunk.
type chunkOp struct {
	run    *Run   // the run that contains the chunk
	ranks  uint16 // run.Ranks without the ranks that the family cannot have
	sizeID uint32 // Store only: ID of run.Size, or 0 for SizeKept
	hash   []byte // the full chunk hash; aliases run.Hashes
}

// Values for the intern parameter of forEachChunk.
const (
	internNew = true  // assign IDs to unknown families and sizes
	skipNew   = false // skip the chunks of unknown families
)

// forEachChunk calls apply for each chunk of the runs, in order, with the chunk's hash index key and its arguments. It
// skips families with an invalid hash width, and ranks that a family cannot have. intern is internNew or skipNew.
//
// The caller must hold t.mu for writing. forEachChunk briefly releases the lock after every prefetchBatchSize chunks,
// so that a large write does not stall readers.
func (t *Table) forEachChunk(families []Family, runs []Run, intern bool, apply func(*rows.Chunk, *chunkOp)) {
	pending := 0
	flush := func() {
		t.rows.Prefetch(t.batchKeys[:pending])
		for i := range t.batchKeys[:pending] {
			apply(&t.batchKeys[i], &t.batchOps[i])
		}
		pending = 0
	}
	t.familyIDs = append(t.familyIDs[:0], make([]uint32, len(families))...)
	for i := range runs {
		run := &runs[i]
		family := &families[run.Family]
		if family.Width < 1 || family.Width > MaxHash {
			continue
		}
		cachedID := &t.familyIDs[run.Family]
		if *cachedID == 0 {
			if intern {
				*cachedID = t.internFamily(*family)
			} else {
				*cachedID = t.families.ids[*family]
			}
		}
		familyID := *cachedID
		state := &t.families.entries[familyID].value // An unknown family has ID 0, which has no valid ranks.
		seed := state.seed
		op := chunkOp{run: run, ranks: run.Ranks & state.validRanks}
		if op.ranks == 0 {
			continue
		}
		if intern && run.Size != SizeKept {
			op.sizeID = t.internSize(run.Size)
		}
		for hashes := run.Hashes; len(hashes) >= family.Width; hashes = hashes[family.Width:] {
			op.hash = hashes[:family.Width]
			setRowKey(&t.batchKeys[pending], op.hash, familyID, seed)
			t.batchOps[pending] = op
			pending++
			if pending == len(t.batchKeys) {
				flush()
				t.mu.Unlock() // Let waiting readers in.
				t.rows.PrepareMemory()
				t.mu.Lock()
			}
		}
	}
	flush()
	clear(t.batchOps[:]) // Do not retain the caller's runs and hashes.
	t.reclaimIDs()
}

// putRecord stores a record in a row, and updates the totals and the digest. If the row has a record with the same
// holder and size, the ranks are merged into it. Older placements of the same ranks in the same storage are removed.
// sum is the row's chunkSum.
func (t *Table) putRecord(row *rows.Row, sum uint64, record rows.Record) {
	var oldRanks uint16
	for i, existing := range t.rows.Records(row) {
		if existing.SameHolderAndSize(record) {
			oldRanks = existing.Ranks()
			t.rows.Records(row)[i] |= record // The two records differ only in their rank bits.
			break
		}
	}
	newRanks := oldRanks | record.Ranks()
	if newRanks == oldRanks {
		return // This is the common case when a chunk is stored again.
	}
	if oldRanks == 0 {
		t.addRecord(row, record)
	}
	t.accountRecord(row.Family(), sum, record, oldRanks, newRanks)
	if len(t.rows.Records(row)) > 1 {
		t.removeRanks(row, sum, t.holderAttrs[record.Holder()].storageID, record.Ranks(), record)
	}
}

// putWithInferredSize stores a holder's ranks in a row when the event gave no size. It infers the size of each rank as
// described at SizeKept. sum is the row's chunkSum.
func (t *Table) putWithInferredSize(row *rows.Row, sum uint64, holderID uint32, ranks uint16) {
	var replacedSizes [ranksPerFamily]int64 // rank index -> size of the placement in the same storage, or 0
	var fallbackSize int64
	storageID := t.holderAttrs[holderID].storageID
	for _, record := range t.rows.Records(row) {
		size := t.sizes.entries[record.Size()].key
		fallbackSize = max(fallbackSize, size)
		if t.holderAttrs[record.Holder()].storageID == storageID {
			for replaced := record.Ranks(); replaced != 0; replaced &= replaced - 1 {
				replacedSizes[bits.TrailingZeros16(replaced)] = size
			}
		}
	}
	if stored := &t.families.entries[row.Family()].value.stored; fallbackSize == 0 && stored.keys > 0 {
		fallbackSize = max(stored.bytes/stored.keys, 0) // The total overflows if servers report absurd sizes.
	}
	for ; ranks != 0; ranks &= ranks - 1 {
		rankIndex := bits.TrailingZeros16(ranks)
		size := replacedSizes[rankIndex]
		if size == 0 {
			size = fallbackSize
		}
		t.putRecord(row, sum, rows.NewRecord(holderID, t.internSize(size), 1<<rankIndex))
	}
}

// noRecord matches no record of any row, because holder IDs start at 1.
const noRecord rows.Record = 0

// removeRanks removes the given ranks from all of a row's records in one storage, and updates the totals and digests.
// It spares the record with the same holder and size as except, which may be noRecord. Records that lose their last
// rank are removed, but an empty row is not freed. sum is the row's chunkSum.
func (t *Table) removeRanks(row *rows.Row, sum uint64, storageID uint32, ranks uint16, except rows.Record) {
	records := t.rows.Records(row)
	for i := len(records) - 1; i >= 0; i-- { // Iterate backward, because a removal moves the last record.
		record := records[i]
		if record.Ranks()&ranks == 0 || t.holderAttrs[record.Holder()].storageID != storageID ||
			record.SameHolderAndSize(except) {
			continue
		}
		remaining := record.Ranks() &^ ranks
		t.accountRecord(row.Family(), sum, record, record.Ranks(), remaining)
		records[i] = record.WithRanks(remaining)
		if remaining == 0 {
			t.removeRecord(row, i)
			records = t.rows.Records(row)
		}
	}
}
