package chunks

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
	"github.com/kvctrl/kvctrl/internal/encoding/fixedtext"
)

// Page is one part of a table's snapshot, in columnar form. A snapshot has at least one page. Pages must be loaded in
// order, because a row may refer to a family or holder that an earlier page introduced.
type Page struct {
	Clock    uint64   // the table's LRU clock; the same in every page
	Since    int64    // the first Unix minute that the table knew (see Table.SetMinute), or 0; the same in every page
	Hidden   []string // sorted IDs of the hidden servers; set only in the first page
	Families []Family // key families that this page introduces
	Holders  []Holder // holders that this page introduces
	Rows     []Row

	// Reference is the Unix minute relative to which short stamps are read, and Latest is the latest minute that the
	// table knew. Both are the same in every page, and 0 in a snapshot without Row.Stamp.
	Reference, Latest int64

	// The following columns hold the variable-length data of Rows, concatenated in row order.
	Hashes   []byte       // one chunk hash per row, of its family's Width
	Held     []PageRecord // Row.Held records per row
	Accesses []uint64     // one access count for each rank in Row.Counted
}

// Row is the fixed-size part of one chunk of one key family in a snapshot Page. The chunk's hash, records and access
// counts are in the page's columns, directly after those of the previous row.
type Row struct {
	Family  uint32 // index in the concatenated Families of all pages
	Held    uint32 // number of the row's records in Page.Held; at least 1
	Counted uint16 // mask of the ranks that have an access count in Page.Accesses; 0 if the chunk was never read
	Used    uint64 // LRU clock value at the chunk's last use in L2; less than 1<<48
	Minute  uint16 // cyclic wall-clock minute of the chunk's last store or read, or 0 if unknown or over a week ago
	Stamp   uint32 // the same minute with a cycle of eight years; replaces Minute unless it is 0
}

// PageRecord states, in a snapshot Page, that one holder stores some ranks of a row's chunk, all with the same size.
type PageRecord struct {
	Holder uint32 // index in the concatenated Holders of all pages
	Ranks  uint16 // rank mask, as in Run.Ranks
	Size   int64  // bytes per rank
}

// Snapshot is a point-in-time view of a table. One goroutine can read the snapshot while the writer keeps changing the
// table, because the writer copies each unread row before it first modifies the row (copy-on-write).
type Snapshot struct {
	table *Table

	// Copies of the table's state at the time of the snapshot.
	digestInput digestInput
	holderAttrs []holderAttrs
	minutes     minutes

	// Read progress, guarded by table.mu.
	nextRow, endRow uint32               // the row numbers from nextRow up to, but excluding, endRow are unread
	savedRows       map[uint32]*savedRow // row number -> original of an unread row that has changed; nil after Release
	isSaved         []uint64             // bit set of the rows that have been saved; faster than savedRows

	// Pages number families and holders densely, in order of first appearance. See assignPageIndex.
	familyIndexes, holderIndexes []uint32 // ID in the table -> index in the pages plus 1, or 0 if not yet written
	numFamilies, numHolders      uint32   // number of indexes assigned so far
}

// savedRow is a copy of a row for a snapshot, together with the row's data that is stored outside of the row.
type savedRow struct {
	rows.Row
	overflowRecords []rows.Record // copy of all records, if there are more than inlineRecords; otherwise nil
	longHash        string        // the row's entry in Table.longHashes, or ""
}

// inlineRecords is the number of records that fit in a rows.Row itself.
const inlineRecords = 2

// Snapshot returns a point-in-time view of the table. Only the writer may call Snapshot.
//
// The caller must call Release, and should do so soon. While a snapshot is open, the first change to each row is more
// expensive, and no garbage is collected.
//
// Cost: linear in the number of holders, and one bit for each row. No rows are read.
func (t *Table) Snapshot() *Snapshot {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := &Snapshot{
		table:       t,
		digestInput: t.captureDigestInput(),
		holderAttrs: slices.Clone(t.holderAttrs),
		minutes:     t.minutes,
		nextRow:     1,
		endRow:      t.rows.End(),
		savedRows:   map[uint32]*savedRow{},
		isSaved:     make([]uint64, t.rows.End()/64+1),
	}
	t.snapshots = append(t.snapshots, s)
	return s
}

// Release closes the snapshot and frees its copies of rows. Release is idempotent.
func (s *Snapshot) Release() {
	s.table.mu.Lock()
	defer s.table.mu.Unlock()
	s.table.snapshots = slices.DeleteFunc(s.table.snapshots, func(other *Snapshot) bool { return other == s })
	s.nextRow = 0
	s.endRow = 0
	s.savedRows = nil
	s.isSaved = nil
	s.holderAttrs = nil
}

// Digest returns the table's digest at the time of the snapshot. It does not require reading the pages.
func (s *Snapshot) Digest() Digest { return s.digestInput.compute(fixedtext.Quote) }

func (s *Snapshot) hasSaved(rowNum uint32) bool { return s.isSaved[rowNum/64]>>(rowNum%64)&1 != 0 }

// copyOnWrite saves a copy of a row for each open snapshot that has neither read nor saved the row yet. The writer must
// call copyOnWrite before it modifies a row, with t.mu held for writing.
func (t *Table) copyOnWrite(rowNum uint32) {
	for _, s := range t.snapshots {
		if rowNum < s.nextRow || rowNum >= s.endRow {
			continue
		}
		if !s.hasSaved(rowNum) {
			s.isSaved[rowNum/64] |= 1 << (rowNum % 64)
			saved := &savedRow{Row: *t.rows.At(rowNum), longHash: t.longHashes[rowNum]}
			if records := t.rows.Records(&saved.Row); len(records) > inlineRecords {
				saved.overflowRecords = slices.Clone(records)
			}
			s.savedRows[rowNum] = saved
		}
	}
}

const (
	// A page is complete as soon as it has at least pageTargetRows rows or pageTargetRecords records.
	pageTargetRows    = 4096
	pageTargetRecords = 16384
	// snapshotRowsPerLock is the number of rows that a snapshot reads before it releases the lock for the writer.
	snapshotRowsPerLock = 512
)

// Pages yields the snapshot's contents, page by page. A page is valid until the next iteration. The pages can be read
// only once, and only before Release.
func (s *Snapshot) Pages() iter.Seq[*Page] {
	return func(yield func(*Page) bool) {
		page := &Page{Hidden: s.digestInput.hidden}
		for more := true; more; {
			page.Clock = s.digestInput.lruClock
			page.Since = s.minutes.first
			page.Reference = s.minutes.reference
			page.Latest = s.minutes.latest
			more = s.readBatch(page)
			for more && len(page.Rows) < pageTargetRows && len(page.Held) < pageTargetRecords {
				more = s.readBatch(page)
			}
			if !yield(page) {
				return
			}
			*page = Page{
				Families: page.Families[:0],
				Holders:  page.Holders[:0],
				Rows:     page.Rows[:0],
				Hashes:   page.Hashes[:0],
				Held:     page.Held[:0],
				Accesses: page.Accesses[:0],
			}
		}
	}
}

// readBatch appends the next snapshotRowsPerLock rows to a page, under the read lock, and reports whether unread rows
// remain.
func (s *Snapshot) readBatch(page *Page) (more bool) {
	t := s.table
	t.mu.RLock()
	defer t.mu.RUnlock()
	if s.savedRows == nil {
		panic("bug: a snapshot is read after its release")
	}
	for batchEnd := min(s.endRow, s.nextRow+snapshotRowsPerLock); s.nextRow < batchEnd; s.nextRow++ {
		if s.hasSaved(s.nextRow) {
			s.appendRow(page, s.savedRows[s.nextRow])
			delete(s.savedRows, s.nextRow)
		} else {
			s.appendRow(page, &savedRow{Row: *t.rows.At(s.nextRow), longHash: t.longHashes[s.nextRow]})
		}
	}
	return s.nextRow < s.endRow
}

// appendRow appends a row to a page, along with its family and holders if they have not appeared before. It omits the
// records of holders that were dropped before the snapshot, and omits the row if no record remains.
func (s *Snapshot) appendRow(page *Page, row *savedRow) {
	t := s.table
	pageRow := Row{Used: row.LastUsed(), Minute: s.minutes.shorten(row.Stamp()), Stamp: uint32(row.Stamp())}
	records := row.overflowRecords
	if records == nil {
		records = t.rows.Records(&row.Row)
	}
	var ranks uint16
	for _, record := range records {
		if s.holderAttrs[record.Holder()].dropped {
			continue
		}
		holderIndex, isNew := assignPageIndex(&s.holderIndexes, &s.numHolders, record.Holder())
		if isNew {
			page.Holders = append(page.Holders, t.holders.entries[record.Holder()].key)
		}
		size := t.sizes.entries[record.Size()].key
		page.Held = append(page.Held, PageRecord{Holder: holderIndex, Ranks: record.Ranks(), Size: size})
		pageRow.Held++
		ranks |= record.Ranks()
	}
	if pageRow.Held == 0 {
		return
	}
	familyIndex, isNew := assignPageIndex(&s.familyIndexes, &s.numFamilies, row.Family())
	pageRow.Family = familyIndex
	if isNew {
		page.Families = append(page.Families, t.families.entries[row.Family()].key)
	}
	page.Hashes = t.appendHash(page.Hashes, &row.Row, row.longHash)
	if row.Accesses != 0 { // The format has a count per rank, but the table has one per row.
		pageRow.Counted = ranks
		for ; ranks != 0; ranks &= ranks - 1 {
			page.Accesses = append(page.Accesses, uint64(row.Accesses))
		}
	}
	page.Rows = append(page.Rows, pageRow)
}

// assignPageIndex translates a family ID or holder ID of the table into the dense index by which snapshot pages refer
// to it. On the first call for an ID, it assigns the next index and reports isNew. *indexes maps each ID to its index
// plus 1, and *numAssigned counts the assigned indexes.
func assignPageIndex(indexes *[]uint32, numAssigned *uint32, id uint32) (index uint32, isNew bool) {
	for int(id) >= len(*indexes) {
		*indexes = append(*indexes, 0)
	}
	slot := &(*indexes)[id]
	isNew = *slot == 0
	if isNew {
		*numAssigned++
		*slot = *numAssigned
	}
	return *slot - 1, isNew
}
