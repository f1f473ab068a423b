package chunks

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// This file has the paginated query for copy candidates, which is part of the released API. Drains and warm-ups use
// Table.EachCandidate instead, which distinguishes confirmed copies from unconfirmed ones.

// CandidateQuery selects one page of copy candidates for Table.PageCandidates.
type CandidateQuery struct {
	// Servers is the set of existing servers. Copies on any other server are ignored.
	Servers map[string]bool
	// The query covers the chunks that were stored or read at most Window minutes before Now, a Unix minute.
	Now, Window int64
	From        Cursor // CandidatePage.Next of the previous page, or zero for the first page
	Most        int    // maximum number of candidates in the page
}

// CandidatePage is one page of the chunks that a drain or warm-up should copy.
type CandidatePage struct {
	Wanted      []PagedCandidate // the most often read first, and among those the most recently used first
	Keys, Bytes int64            // totals over the candidates of all pages
	More        bool             // true if the page is full, so that another page may follow
	Next        Cursor           // CandidateQuery.From for the next page
}

// PagedCandidate is an element of a CandidatePage: one chunk of one key family that a drain or warm-up should copy.
type PagedCandidate struct {
	Family
	Hash   string // raw bytes of the chunk hash
	Idle   int64  // minutes since any server stored or read the chunk
	Keys   int64  // for a drain, the number of ranks to copy; for a warm-up, always 1
	Bytes  int64  // total size to copy
	OnDisk bool   // drain only: true if the server holds some rank of the chunk only in L2
}

// candidateRow is a row that Table.PageCandidates has selected, before its family and hash are looked up. keys, bytes
// and onDisk become the PagedCandidate fields of the same names.
type candidateRow struct {
	Cursor
	keys, bytes int64
	onDisk      bool
}

// PageCandidates returns one page of the chunks to copy for a server. If draining is true, those are the chunks with
// ranks that only this server holds. Otherwise the server is warming up, and they are the stored chunks of which it has
// no rank in L1. Every copy on query.Servers and in a shared pool counts as confirmed.
//
// Cost: each call reads all rows, without blocking the writer for long.
func (t *Table) PageCandidates(server string, draining bool, query CandidateQuery) (page CandidatePage) {
	byPosition := func(a, b candidateRow) int { return a.compare(b.Cursor) }
	best := smallestN[candidateRow]{limit: query.Most, compare: byPosition}
	scope := fullyTrustedScope(query.Servers, query.Now, query.Window)
	t.scanOwners(scope, func(scan *ownerScan, rowNum uint32, row *rows.Row) {
		idle := t.idleMinutes(row, query.Now)
		c := candidateRow{Cursor: Cursor{invertedAccesses: ^row.Accesses, idleMinutes: idle, rowNum: rowNum}}
		self := &holdsNothing
		// The ID is out of range if the server stored its first chunk after the scan evaluated the current records.
		if ownerID := t.storages.ids[storageKey{instance: server}]; int(ownerID) < len(scan.owners) {
			self = &scan.owners[ownerID]
		}
		if draining {
			c.keys = self.uniqueKeys
			c.bytes = self.rowFootprint[anyTier].Only
			c.onDisk = self.ranks[anyTier] != self.ranks[L1]
		} else if self.ranks[L1] == 0 {
			for _, ownerID := range scan.rowOwners {
				c.keys = 1
				c.bytes = max(c.bytes, scan.owners[ownerID].rowFootprint[anyTier].Used)
			}
		}
		page.Keys += c.keys
		page.Bytes += c.bytes
		if c.keys > 0 && c.compare(query.From) > 0 {
			best.add(c)
		}
	})

	selected := best.sorted()
	page.More = len(selected) == query.Most && query.Most > 0
	for batch := range slices.Chunk(selected, scanRowsPerLock) {
		t.withReadLock(func() {
			for _, c := range batch {
				page.Next = c.Cursor
				row := t.rows.At(c.rowNum)
				if row.Family() == 0 { // The row was freed after the scan.
					continue
				}
				page.Wanted = append(page.Wanted, PagedCandidate{
					Family: t.families.entries[row.Family()].key,
					Hash:   string(t.appendHash(nil, row, t.longHashes[c.rowNum])),
					Idle:   c.idleMinutes,
					Keys:   c.keys,
					Bytes:  c.bytes,
					OnDisk: c.onDisk,
				})
			}
		})
	}
	return page
}
