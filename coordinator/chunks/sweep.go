package chunks

// sweepRowsPerLock is the number of rows that Sweep visits before it releases the lock for readers.
const sweepRowsPerLock = 256

// Sweep runs one step of incremental garbage collection over the next n rows. It removes the records of dropped
// holders. If the garbage could exhaust the ID space, Sweep visits all rows regardless of n. Sweep does not change the
// result of any query. Only the writer may call it.
//
// Sweep does nothing while a snapshot is open, because each changed row would have to be copied for the snapshot.
func (t *Table) Sweep(n int) {
	if t.isLowOnIDs() {
		n = int(t.rows.End())
	}
	for ; n > 0; n -= sweepRowsPerLock {
		t.mu.Lock()
		if t.deadRecords == 0 || len(t.snapshots) > 0 {
			t.mu.Unlock()
			return
		}
		for range min(n, sweepRowsPerLock) {
			t.sweepCursor++
			if t.sweepCursor >= t.rows.End() {
				t.sweepCursor = 1
			}
			if t.rows.At(t.sweepCursor).Family() != 0 { // The row is not free.
				t.purgeDeadRecords(t.sweepCursor)
			}
		}
		t.reclaimIDs()
		t.mu.Unlock()
	}
}

// idHeadroom is the factor by which the ID spaces of holders, families, sizes and rows exceed the table's limits, at
// least. The headroom is for dropped data that has not been swept yet.
const idHeadroom = 3

// isLowOnIDs reports whether unswept garbage occupies so many IDs or rows that they could run out.
func (t *Table) isLowOnIDs() bool {
	limits := &t.limits
	return t.holders.numAssigned() > idHeadroom*limits.holders ||
		t.families.numAssigned() > idHeadroom*limits.families ||
		t.sizes.numAssigned() > idHeadroom*limits.sizes ||
		int64(t.rows.Len()) > idHeadroom*limits.keys
}
