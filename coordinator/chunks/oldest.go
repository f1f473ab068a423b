package chunks

import (
	"cmp"
	"math"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
	"github.com/kvctrl/kvctrl/coordinator/oldest"
)

// This file finds candidates for eviction from L2. nowMinute is always the current Unix minute.

// ScanOldest offers each row to the queries whose scope has one of its copies. It ends early if keepGoing, which it
// calls at least once per 1,024 rows, returns false.
//
// Cost: it reads all rows once, however many queries there are, without blocking the writer for long.
func (t *Table) ScanOldest(queries []*oldest.Query, nowMinute int64, keepGoing func() bool) {
	scan := &oldestScan{
		table:     t,
		nowMinute: nowMinute,
		byPool:    map[poolAndWriter][]*queryCursor{},
		bySalt:    map[string][]*queryCursor{},
	}
	for _, q := range queries {
		if q.HasPool {
			key := poolAndWriter{pool: poolOf(&q.Scope), writer: q.Writer}
			scan.byPool[key] = append(scan.byPool[key], &queryCursor{query: q})
		} else {
			scan.bySalt[q.Salt] = append(scan.bySalt[q.Salt], &queryCursor{query: q})
		}
	}
	t.scanRows(nil, scan.visit, func() bool { // An offer can take milliseconds, so it must not hold the lock.
		for _, offer := range scan.pending {
			offer.query.Offer(offer.candidate)
		}
		scan.pending = scan.pending[:0]
		return keepGoing()
	})
}

// oldestScan is the state of one call of Table.ScanOldest.
type oldestScan struct {
	table     *Table
	nowMinute int64
	byPool    map[poolAndWriter][]*queryCursor // the queries for one pool
	bySalt    map[string][]*queryCursor        // the queries for one tenant in all pools
	byHolder  []holderQueries                  // a cache of the lookups in byPool, indexed by holder ID
	pending   []pendingOffer                   // what the current batch of rows has found
}

// poolAndWriter selects the placements that one server has written to a pool, or all of the pool's if writer is "".
type poolAndWriter struct {
	pool   storageKey
	writer string
}

// queryCursor is a query with the last row that it was offered. A row can have several records in the query's scope,
// but must be offered only once.
type queryCursor struct {
	query   *oldest.Query
	lastRow uint32
}

// holderQueries lists the queries for the pool of one holder.
type holderQueries struct {
	holder  *Holder // shows whether the holder's ID has been reused during the scan
	cursors []*queryCursor
}

// pendingOffer is a candidate that is offered to a query once the table's lock is released.
type pendingOffer struct {
	query     *oldest.Query
	candidate oldest.Candidate
}

// visit matches a row against the queries for each pool that holds it, and against the queries for its tenant.
func (s *oldestScan) visit(rowNum uint32, row *rows.Row, _ uint16) {
	t := s.table
	if missing := len(t.holderAttrs) - len(s.byHolder); missing > 0 {
		s.byHolder = append(s.byHolder, make([]holderQueries, missing)...)
	}
	inL2 := false
	for _, record := range t.rows.Records(row) {
		id := record.Holder()
		if t.holderAttrs[id].tier != L2 || !t.isVisible(id) {
			continue
		}
		inL2 = true
		if holder := t.holders.entries[id].value.Holder; s.byHolder[id].holder != holder {
			forPool := s.byPool[poolAndWriter{pool: holder.storageKey()}]
			forWriter := s.byPool[poolAndWriter{pool: holder.storageKey(), writer: holder.Instance}]
			s.byHolder[id] = holderQueries{holder: holder, cursors: slices.Concat(forPool, forWriter)}
		}
		s.match(s.byHolder[id].cursors, rowNum, row)
	}
	if inL2 && len(s.bySalt) > 0 {
		s.match(s.bySalt[t.families.entries[row.Family()].key.Salt], rowNum, row)
	}
}

// match queues an offer of a row for each of the queries that accepts the row's tenant and model.
func (s *oldestScan) match(cursors []*queryCursor, rowNum uint32, row *rows.Row) {
	family := &s.table.families.entries[row.Family()].key
	for _, c := range cursors {
		if c.lastRow == rowNum {
			continue
		}
		q := c.query
		if q.HasSalt && q.Salt != family.Salt {
			continue
		}
		if len(q.SkipModels) > 0 && q.SkipModels[family.Model] {
			continue
		}
		c.lastRow = rowNum
		candidate := oldest.Candidate{Used: s.table.usedIn(&q.Scope, row, s.nowMinute), Row: rowNum}
		s.pending = append(s.pending, pendingOffer{query: q, candidate: candidate})
	}
}

// poolOf returns the pool that a scope names. A pool without a server is shared.
func poolOf(scope *oldest.Scope) storageKey {
	return storageKey{instance: scope.Instance, backend: scope.Backend, tier: L2, shared: scope.Instance == ""}
}

// usedIn returns a row's sort key for a scope. Rows with lower keys are evicted first.
func (t *Table) usedIn(scope *oldest.Scope, row *rows.Row, nowMinute int64) int64 {
	if scope.ByMinute {
		return t.minutes.lastUse(row.Stamp(), nowMinute)
	}
	if scope.NewestFirst {
		return math.MaxInt64 - int64(row.LastUsed())
	}
	return int64(row.LastUsed())
}

// CandidateEntries returns the keys of a candidate from ScanOldest, with their placements in the scope. It returns
// nothing if the chunk has been used or deleted since the scan.
func (t *Table) CandidateEntries(scope *oldest.Scope, c oldest.Candidate, nowMinute int64) (entries []Entry) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	row := t.rows.At(c.Row)
	family := &t.families.entries[row.Family()].key
	isFreed := row.Family() == 0
	if isFreed || t.usedIn(scope, row, nowMinute) != c.Used {
		return nil
	}
	if scope.HasSalt && family.Salt != scope.Salt { // The row has been reused for another tenant.
		return nil
	}
	storage := poolOf(scope)
	filter := Filter{Tier: L2, Instance: cmp.Or(scope.Writer, scope.Instance), Backend: scope.Backend}
	hash := t.appendHash(nil, row, t.longHashes[c.Row])
	var ranks uint16
	for _, record := range t.rows.Records(row) {
		ranks |= record.Ranks()
	}
	for ; ranks != 0; ranks &= ranks - 1 {
		rankIndex := bits.TrailingZeros16(ranks)
		entry := Entry{Key: family.Key(hash, JoinRank(family.Ranks, rankIndex))}
		t.fillEntry(&entry, row, rankIndex, filter)
		inScope := entry.Placements[:0]
		for _, placement := range entry.Placements {
			if !scope.HasPool || placement.storageKey() == storage {
				inScope = append(inScope, placement)
			}
		}
		entry.Placements = inScope
		if len(inScope) > 0 {
			entries = append(entries, entry)
		}
	}
	return entries
}

// LastUseMinute returns the latest Unix minute in which a key's chunk can have been stored or read, in any tier. It
// returns nowMinute if that is unknown.
func (t *Table) LastUseMinute(k Key, nowMinute int64) int64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	family, _ := k.Family()
	if row := t.findRow(family, k.Hash); row != nil {
		return t.minutes.lastUse(row.Stamp(), nowMinute)
	}
	return nowMinute
}
