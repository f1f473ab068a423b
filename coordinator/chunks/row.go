package chunks

import "github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"

// This file creates, finds and frees rows, and keeps the reference counts of the IDs that they contain. The caller of
// each function must hold Table.mu, and must hold it for writing if the function changes a row.

// prefetchBatchSize is the number of chunks whose hash index slots are loaded into the CPU cache together, so that the
// cache misses overlap.
const prefetchBatchSize = 32

// appendRows looks up the concatenated chunk hashes in a key family. For each chunk, it appends the chunk's row to dst,
// or nil if there is none. A row may contain hidden and dropped records.
func (t *Table) appendRows(dst []*rows.Row, f Family, hashes []byte) []*rows.Row {
	familyID := t.families.ids[f]
	if familyID == 0 {
		return append(dst, make([]*rows.Row, len(hashes)/f.Width)...)
	}
	seed := t.families.entries[familyID].value.seed
	var batch [prefetchBatchSize]rows.Chunk
	for len(hashes) > 0 {
		batchLen := 0
		for ; batchLen < len(batch) && len(hashes) > 0; batchLen++ {
			setRowKey(&batch[batchLen], hashes[:f.Width], familyID, seed)
			hashes = hashes[f.Width:]
		}
		t.rows.Prefetch(batch[:batchLen])
		for i := range batchLen {
			var row *rows.Row
			if rowNum := t.rows.Find(&batch[i]); rowNum != 0 {
				row = t.rows.At(rowNum)
			}
			dst = append(dst, row)
		}
	}
	return dst
}

// findRow returns the row of one chunk in a key family, or nil if there is none.
func (t *Table) findRow(f Family, hash []byte) *rows.Row {
	if f.Width != len(hash) || len(hash) == 0 {
		return nil
	}
	var result [1]*rows.Row
	return t.appendRows(result[:0], f, hash)[0]
}

// findRowForUpdate returns the number of a chunk's row, ready to be modified: the row has been copied for the open
// snapshots, and the records of dropped holders have been removed. The result is 0 if the chunk has no row, or had only
// such records.
func (t *Table) findRowForUpdate(key *rows.Chunk) uint32 {
	rowNum := t.rows.Find(key)
	if rowNum == 0 {
		return 0
	}
	t.copyOnWrite(rowNum)
	if t.deadRecords > 0 && !t.purgeDeadRecords(rowNum) {
		return 0
	}
	return rowNum
}

// allocRow allocates an empty row for a chunk and returns the row's number. hash is the full chunk hash. The caller
// must add the row to the hash index.
func (t *Table) allocRow(key *rows.Chunk, hash []byte) uint32 {
	rowNum := t.rows.Alloc()
	t.copyOnWrite(rowNum) // Open snapshots must still see a free row.
	*t.rows.At(rowNum) = rows.NewRow(key)
	t.families.entries[key.Family].refs++
	if len(hash) > inlineHashBytes {
		t.longHashes[rowNum] = string(hash)
	}
	return rowNum
}

// freeRow removes a row that has no records from the hash index, and frees the row. sum is the row's chunkSum.
func (t *Table) freeRow(rowNum uint32, sum uint64) {
	t.families.release(t.rows.At(rowNum).Family())
	if len(t.longHashes) > 0 {
		delete(t.longHashes, rowNum)
	}
	t.rows.Free(rowNum, sum)
}

// purgeDeadRecords removes the records of dropped holders from a row, and frees the row if no record remains. It
// reports whether the row still exists.
func (t *Table) purgeDeadRecords(rowNum uint32) (exists bool) {
	row := t.rows.At(rowNum)
	for i := 0; i < len(t.rows.Records(row)); {
		record := t.rows.Records(row)[i]
		if t.holderAttrs[record.Holder()].dropped {
			t.removeRecord(row, i) // The last record moves to index i.
			t.deadRecords--
		} else {
			i++
		}
	}
	if !row.Empty() {
		return true
	}
	t.freeRow(rowNum, t.rowSum(rowNum))
	return false
}

// rowSum returns the chunkSum of a row.
func (t *Table) rowSum(rowNum uint32) uint64 {
	row := t.rows.At(rowNum)
	seed := t.families.entries[row.Family()].value.seed
	if longHash := t.longHashes[rowNum]; longHash != "" {
		return longChunkSum([]byte(longHash), seed)
	}
	return chunkSum(&row.Hash, seed)
}

// addRecord appends a record to a row, and takes a reference to the record's holder ID and size ID. The row must not
// have a record with the same holder and size. The caller updates the totals with accountRecord.
func (t *Table) addRecord(row *rows.Row, record rows.Record) {
	t.rows.Add(row, record)
	t.holders.entries[record.Holder()].refs++
	t.sizes.entries[record.Size()].refs++
}

// removeRecord removes the record at index i from a row, and releases the record's holder ID and size ID. The record
// must already have been subtracted from the totals.
func (t *Table) removeRecord(row *rows.Row, i int) {
	record := t.rows.Records(row)[i]
	t.rows.Remove(row, i)
	t.holders.release(record.Holder())
	t.sizes.release(record.Size())
}

// appendHash appends a row's chunk hash to dst, in its original length. longHash is the row's entry in
// Table.longHashes, or "" if the hash is stored in the row itself.
func (t *Table) appendHash(dst []byte, row *rows.Row, longHash string) []byte {
	if longHash != "" {
		return append(dst, longHash...)
	}
	return row.Hash.Append(dst)[:len(dst)+t.families.entries[row.Family()].key.Width]
}
