package chunks

import (
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// A scan releases the read lock when it reaches either of these counts, which bounds how long the writer waits.
const (
	scanRowsPerLock    = 1024
	scanRecordsPerLock = 8192
)

// withReadLock calls read under the read lock. Planners and handlers survive their panics, so a panic in read must
// release the lock, or the writer would block forever.
func (t *Table) withReadLock(read func()) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	read()
}

// scanRows reads the whole table in batches. For each row with a visible placement whose holder satisfies match, it
// calls visit with the mask of the matching ranks. A nil match selects every holder.
//
// visit runs under the read lock. After each batch, scanRows releases the lock and calls afterBatch, which ends the
// scan by returning false. A row that changes during the scan is visited at most once, in its old or its new state.
func (t *Table) scanRows(
	match func(*Holder) bool, visit func(rowNum uint32, row *rows.Row, ranks uint16), afterBatch func() bool,
) {
	rowNum := uint32(1)
	for more := true; more; {
		t.withReadLock(func() {
			tableEnd := t.rows.End()
			batchEnd := min(tableEnd, rowNum+scanRowsPerLock)
			for numRecords := 0; rowNum < batchEnd && numRecords < scanRecordsPerLock; rowNum++ {
				row := t.rows.At(rowNum)
				records := t.rows.Records(row) // A free row has no records.
				numRecords += len(records)
				var ranks uint16
				for _, record := range records {
					holderID := record.Holder()
					if t.isVisible(holderID) && (match == nil || match(t.holders.entries[holderID].value.Holder)) {
						ranks |= record.Ranks()
					}
				}
				if ranks != 0 {
					visit(rowNum, row, ranks)
				}
			}
			more = rowNum < tableEnd
		})
		if !afterBatch() {
			return
		}
	}
}

// alwaysContinue is the afterBatch function of a Table.scanRows call that never ends early.
func alwaysContinue() bool { return true }

// scannedChunk is a copy of a row's identity, which remains valid after the table's lock is released.
type scannedChunk struct {
	Family
	rankMask uint16        // the ranks that matched the scan
	hash     [MaxHash]byte // the chunk hash is in the first Width bytes
}

// scanChunks yields each chunk with a visible placement whose holder satisfies match, once per key family. A nil match
// selects every holder. Unlike the visitor of scanRows, the loop body runs without the table's lock. The yielded value
// is valid until the next iteration.
func (t *Table) scanChunks(match func(*Holder) bool) iter.Seq[*scannedChunk] {
	return func(yield func(*scannedChunk) bool) {
		var batch []scannedChunk
		collect := func(rowNum uint32, row *rows.Row, ranks uint16) {
			batch = append(batch, scannedChunk{Family: t.families.entries[row.Family()].key, rankMask: ranks})
			t.appendHash(batch[len(batch)-1].hash[:0], row, t.longHashes[rowNum]) // Fills the array in place.
		}
		yieldBatch := func() bool {
			for i := range batch {
				if !yield(&batch[i]) {
					return false
				}
			}
			batch = batch[:0]
			return true
		}
		t.scanRows(match, collect, yieldBatch)
	}
}
