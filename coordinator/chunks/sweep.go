package chunks

// sweepRowsPerLock is the number of rows that Sweep visits before it releases the lock for readers.
const sweepRowsPerLock = 256

// Sweep runs one step of incremental garbage collection over the next n rows. It removes the records of dropped
// holders, and clears minute stamps that are older than MaxWindow. If the garbage could exhaust the ID space, Sweep
// visits all rows regardless of n. Sweep does not change the result of any query. Only the writer may call it.
//
// Sweep does nothing while a snapshot is open, because each changed row would have to be copied for the snapshot.
func (t *Table) Sweep(n int) {
	if t.isLowOnIDs() {
		n = int(t.rows.End())
	}
	for ; n > 0; n -= sweepRowsPerLock {
		t.mu.Lock()
		hasWork := t.deadRecords != 0 || t.rowsToAge != 0
		if !hasWork || len(t.snapshots) > 0 {
			t.mu.Unlock()
			return
		}
		for range min(n, sweepRowsPerLock) {
			t.sweepCursor++
			if t.sweepCursor >= t.rows.End() {
				t.sweepCursor = 1
			}
			t.rowsToAge = max(t.rowsToAge, 1) - 1
			row := t.rows.At(t.sweepCursor)
			if row.Family == 0 { // The row is free.
				continue
			}
			exists := t.purgeDeadRecords(t.sweepCursor)
			if exists && t.idleMinutes(row, t.agingMinute) > MaxWindow {
				row.SetMinute(0)
			}
		}
		t.reclaimIDs()
		t.mu.Unlock()
	}
}

// idHeadroom is the factor by which the ID spaces of holders, sizes and rows exceed the table's limits, at least. The
// headroom is for dropped data that has not been swept yet.
const idHeadroom = 3

// isLowOnIDs reports whether unswept garbage occupies so many holder IDs, size IDs or rows that they could run out.
func (t *Table) isLowOnIDs() bool {
	limits := &t.limits
	return t.holders.numAssigned() > idHeadroom*limits.holders ||
		t.sizes.numAssigned() > idHeadroom*limits.sizes ||
		int64(t.rows.Len()) > idHeadroom*limits.keys
}
