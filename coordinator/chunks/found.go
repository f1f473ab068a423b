package chunks

import "github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"

// This file adds the files that a scan has found.

const (
	// foundClockLimit divides the values of the LRU clock once a scan has added a file. Lower values are the times at
	// which such files were written, and higher values are ticks. A file that no event has named since is therefore
	// older than every chunk that was used.
	foundClockLimit = 1 << 40
	// foundClockMillis is the resolution of those times. They stay below foundClockLimit until the year 2318.
	foundClockMillis = 10
	// maxFoundAgeMillis keeps the minute stamp of an old file from wrapping around into the future.
	maxFoundAgeMillis = 2 * 365 * minutesPerDay * 60_000
)

// StoreFound is like Store, for files in L2 that were written in the past. writtenAt has the time of each run, and now
// is the current time, both in Unix milliseconds. A chunk that is already indexed never becomes older. Only the writer
// may call StoreFound.
//
// Cost: the first call in the life of a cluster visits all rows.
func (t *Table) StoreFound(h Holder, families []Family, runs []Run, writtenAt []int64, now int64) {
	if len(runs) == 0 {
		return
	}
	t.SetMinute(now / 60_000)
	defer t.SetMinute(0)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.reserveFoundClock()
	timeOf := make(map[*Run]int64, len(runs))
	for i := range runs {
		timeOf[&runs[i]] = min(max(writtenAt[i], 0), now)
	}
	holderID := t.internHolder(h)
	t.forEachChunk(families, runs, internNew, func(key *rows.Chunk, op *chunkOp) {
		written := timeOf[op.run]
		rowNum := t.findRowForUpdate(key)
		if rowNum == 0 {
			rowNum = t.allocRow(key, op.hash)
			t.rows.Index(rowNum, key.Sum)
		}
		row := t.rows.At(rowNum)
		minute := max(written, now-maxFoundAgeMillis) / 60_000
		if row.Empty() || minute > t.minutes.lastUse(row.Stamp(), now/60_000) {
			row.SetStamp(rows.StampOf(minute))
		}
		if op.sizeID != 0 {
			t.putRecord(row, key.Sum, rows.NewRecord(holderID, op.sizeID, op.ranks))
		} else {
			t.putWithInferredSize(row, key.Sum, holderID, op.ranks)
		}
		clock := min(max(written/foundClockMillis, 1), foundClockLimit-1)
		row.SetLastUsed(max(row.LastUsed(), uint64(clock)))
	})
	t.notifyWatch(families, runs)
}

// reserveFoundClock moves the LRU clock and all times of last use above foundClockLimit, unless they are there already.
// The caller must hold t.mu for writing.
func (t *Table) reserveFoundClock() {
	if t.lruClock >= foundClockLimit {
		return
	}
	t.lruClock += foundClockLimit
	t.updateRows(func(rowNum uint32, row *rows.Row) {
		if row.LastUsed() != 0 {
			t.copyOnWrite(rowNum)
			row.SetLastUsed(row.LastUsed() + foundClockLimit)
		}
	})
}

// updateRows calls update for each row that is in use. The caller must hold t.mu for writing, which updateRows releases
// periodically to let readers in.
func (t *Table) updateRows(update func(rowNum uint32, row *rows.Row)) {
	for rowNum := uint32(1); rowNum < t.rows.End(); rowNum++ {
		if row := t.rows.At(rowNum); row.Family() != 0 {
			update(rowNum, row)
		}
		if rowNum%scanRowsPerLock == 0 {
			t.mu.Unlock()
			t.mu.Lock()
		}
	}
}
