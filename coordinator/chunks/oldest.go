package chunks

import (
	"cmp"
	"math"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
	"github.com/kvctrl/kvctrl/coordinator/internal/oldest"
)

// This file finds candidates for eviction from L2. nowMinute is always the current Unix minute.

// ScanOldest offers each row to the queries whose scope has one of its copies. It ends early if keepGoing, which it
// calls at least once per 1,024 rows, returns false.
//
// Cost: it reads all rows once, however many queries there are, without blocking the writer for long.
func (t *Table) ScanOldest(queries []*oldest.Query, nowMinute int64, keepGoing func() bool) {
	type cursor struct {
		*oldest.Query
		lastRow uint32 // A row can have several records in one scope.
	}
	type poolKey struct {
		storageKey
		writer string
	}
	byPool := map[poolKey][]*cursor{}
	bySalt := map[string][]*cursor{}
	for _, q := range queries {
		if q.HasPool {
			storage := storageKey{instance: q.Instance, backend: q.Backend, tier: L2, shared: q.Instance == ""}
			key := poolKey{storageKey: storage, writer: q.Writer}
			byPool[key] = append(byPool[key], &cursor{Query: q})
		} else {
			bySalt[q.Salt] = append(bySalt[q.Salt], &cursor{Query: q})
		}
	}

	type offer struct {
		query     *oldest.Query
		candidate oldest.Candidate
	}
	type cachedHolder struct {
		holder  *Holder // shows whether the ID has been reused during the scan
		cursors []*cursor
	}
	var offers []offer
	var byHolder []cachedHolder
	match := func(cursors []*cursor, rowNum uint32, row *rows.Row) {
		for _, c := range cursors {
			if c.lastRow == rowNum || c.HasSalt && c.Salt != t.families.entries[row.Family()].key.Salt {
				continue
			}
			if len(c.SkipModels) > 0 && c.SkipModels[t.families.entries[row.Family()].key.Model] {
				continue
			}
			c.lastRow = rowNum
			candidate := oldest.Candidate{Used: t.usedIn(&c.Scope, row, nowMinute), Row: rowNum}
			offers = append(offers, offer{query: c.Query, candidate: candidate})
		}
	}
	visit := func(rowNum uint32, row *rows.Row, _ uint16) {
		if missing := len(t.holderAttrs) - len(byHolder); missing > 0 {
			byHolder = append(byHolder, make([]cachedHolder, missing)...)
		}
		inL2 := false
		for _, record := range t.rows.Records(row) {
			id := record.Holder()
			if t.holderAttrs[id].tier != L2 || !t.isVisible(id) {
				continue
			}
			inL2 = true
			if holder := t.holders.entries[id].value.Holder; byHolder[id].holder != holder {
				cursors := slices.Concat(byPool[poolKey{storageKey: holder.storageKey()}],
					byPool[poolKey{storageKey: holder.storageKey(), writer: holder.Instance}])
				byHolder[id] = cachedHolder{holder: holder, cursors: cursors}
			}
			match(byHolder[id].cursors, rowNum, row)
		}
		if inL2 && len(bySalt) > 0 {
			match(bySalt[t.families.entries[row.Family()].key.Salt], rowNum, row)
		}
	}
	t.scanRows(nil, visit, func() bool { // An offer can take milliseconds, so it must not hold the lock.
		for _, o := range offers {
			o.query.Offer(o.candidate)
		}
		offers = offers[:0]
		return keepGoing()
	})
}

// usedIn returns the position of a row in the order of a scope.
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
	if row.Family() == 0 || t.usedIn(scope, row, nowMinute) != c.Used || scope.HasSalt && family.Salt != scope.Salt {
		return nil
	}
	storage := storageKey{instance: scope.Instance, backend: scope.Backend, tier: L2, shared: scope.Instance == ""}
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
