package chunks

import (
	"cmp"
	"iter"
	"maps"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Clock returns the table's logical LRU clock, which ticks once for each chunk that is stored in or read from L2. The
// clock is the same on all replicas at the same log index.
func (t *Table) Clock() uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.lruClock
}

// LastUsed returns the value of Clock at the time when a key's chunk was last stored in or read from L2, by any rank of
// the key's family. It returns 0 if the chunk is unknown or was never used in L2.
func (t *Table) LastUsed(k Key) uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	family, _ := k.Family()
	if row := t.findRow(family, k.Hash); row != nil {
		return row.LastUsed()
	}
	return 0
}

// Each pass of Table.Oldest collects a budget of chunks, which is divided evenly among the tenants.
const (
	oldestInitialBudget   = 1 << 14 // chunks in the first pass
	oldestBudgetGrowth    = 4       // factor from one pass to the next
	oldestMaxBudget       = 1 << 20 // chunks in any pass
	oldestMinTenantBudget = 16      // chunks per tenant and pass, however many tenants there are
)

// Oldest yields eviction candidates: the keys of the given tenants that have a placement in L2, with those placements.
// Each tenant's keys come in least recently used order, with all ranks of a row in sequence. Chunks that are used in L2
// after the iteration has begun are left out, and other concurrent changes may be missed.
//
// salts is the set of tenants, and both sides modify it during the iteration. The caller deletes a tenant when it needs
// no more of the tenant's keys, and Oldest deletes a tenant that has none left. The iteration ends when salts is empty,
// or when keepGoing returns false. Oldest calls keepGoing at least once per 1,024 rows.
//
// Cost: each pass reads all rows, without blocking the writer for long. The first pass finds 16,384 chunks in total,
// and each further pass finds four times as many, up to about a million.
//
// Deprecated: kvctrl no longer calls Oldest, because its cost does not follow the number of keys that it yields.
func (t *Table) Oldest(salts map[string]bool, keepGoing func() bool) iter.Seq[Entry] {
	type tenantScan struct {
		minLastUsed uint64            // rows with an earlier last use were yielded in a previous pass
		oldest      smallestN[lruRow] // candidates of the current pass
	}
	return func(yield func(Entry) bool) {
		startClock := t.Clock()
		tenants := map[string]*tenantScan{}
		for salt := range salts {
			tenants[salt] = &tenantScan{}
		}
		isL2 := func(h *Holder) bool { return h.Tier == L2 }
		for budget := oldestInitialBudget; len(salts) > 0; budget = min(oldestBudgetGrowth*budget, oldestMaxBudget) {
			maps.DeleteFunc(tenants, func(salt string, _ *tenantScan) bool { return !salts[salt] })
			tenantBudget := max(budget/len(salts), oldestMinTenantBudget)
			for _, tenant := range tenants {
				tenant.oldest = smallestN[lruRow]{limit: tenantBudget, compare: lruRow.compare}
			}
			t.scanRows(isL2, func(rowNum uint32, row *rows.Row, _ uint16) {
				tenant := tenants[t.families.entries[row.Family()].key.Salt]
				if tenant != nil && row.LastUsed() >= tenant.minLastUsed && row.LastUsed() <= startClock {
					tenant.oldest.add(lruRow{lastUsed: row.LastUsed(), rowNum: rowNum})
				}
			}, keepGoing)
			if !keepGoing() {
				return
			}
			for _, salt := range slices.Sorted(maps.Keys(tenants)) {
				tenant := tenants[salt]
				for _, candidate := range tenant.oldest.sorted() {
					if !salts[salt] {
						break
					}
					for _, entry := range t.l2EntriesIfUnchanged(candidate, salt) {
						if !yield(entry) {
							return
						}
					}
					tenant.minLastUsed = candidate.lastUsed + 1
				}
				if !tenant.oldest.full { // The pass found all of the tenant's remaining chunks.
					delete(salts, salt)
				}
			}
		}
	}
}

// lruRow is a row that Table.Oldest has selected as an eviction candidate.
type lruRow struct {
	lastUsed uint64 // the row's LRU clock value at the time of the scan
	rowNum   uint32
}

// compare orders rows from the least recently used to the most recently used.
func (r lruRow) compare(other lruRow) int { return cmp.Compare(r.lastUsed, other.lastUsed) }

// l2EntriesIfUnchanged returns one Entry for each rank of an eviction candidate that has a placement in L2. It returns
// nil if, since the scan, the row has been used again, freed, or reused for a tenant other than salt.
func (t *Table) l2EntriesIfUnchanged(candidate lruRow, salt string) (entries []Entry) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	row := t.rows.At(candidate.rowNum)
	if row.Family() == 0 || row.LastUsed() != candidate.lastUsed || t.families.entries[row.Family()].key.Salt != salt {
		return nil
	}
	family := t.families.entries[row.Family()].key
	hash := t.appendHash(nil, row, t.longHashes[candidate.rowNum])
	var ranks uint16
	for _, record := range t.rows.Records(row) {
		ranks |= record.Ranks()
	}
	for ; ranks != 0; ranks &= ranks - 1 {
		rankIndex := bits.TrailingZeros16(ranks)
		entry := Entry{Key: family.Key(hash, JoinRank(family.Ranks, rankIndex))}
		t.fillEntry(&entry, row, rankIndex, Filter{Tier: L2})
		if len(entry.Placements) > 0 {
			entries = append(entries, entry)
		}
	}
	return entries
}
