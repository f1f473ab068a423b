package rows

// Records returns a row's records, in no particular order. The slice aliases the row's storage and is valid until
// the row's next Add or Remove.
func (x *Rows) Records(r *Row) []Record {
	if r.inlineCount() != overflowed {
		return r.records[:r.inlineCount()]
	}
	return x.overflow.at(uint32(r.records[0]), int(r.records[1]))
}

// Add appends a record to a row.
func (x *Rows) Add(r *Row, record Record) {
	if n := r.inlineCount(); n < 2 {
		r.records[n] = record
		r.setInlineCount(n + 1)
		return
	}
	n := len(x.Records(r))
	x.resizeRecords(r, n+1)
	x.Records(r)[n] = record
}

// Remove removes the record at index i from a row, by moving the last record into its place.
func (x *Rows) Remove(r *Row, i int) {
	records := x.Records(r)
	records[i] = records[len(records)-1]
	x.resizeRecords(r, len(records)-1)
}

// resizeRecords sets a row's number of records to n, and moves them between the row and blocks as needed. The first
// n existing records are preserved.
func (x *Rows) resizeRecords(r *Row, n int) {
	old := *r
	records := x.Records(r)
	switch {
	case n <= 2:
		r.setInlineCount(uint64(n))
		copy(r.records[:], records)
	case r.inlineCount() == overflowed && blockSizeFor(n) == blockSizeFor(len(records)):
		r.records[1] = Record(n)
		return
	default:
		block := x.overflow.alloc(blockSizeFor(n))
		copy(x.overflow.at(block, n), records)
		r.records = [2]Record{Record(block), Record(n)}
		r.setInlineCount(overflowed)
	}
	if old.inlineCount() == overflowed {
		x.overflow.free(uint32(old.records[0]), blockSizeFor(len(records)))
	}
}
