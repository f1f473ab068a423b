package chunks

import (
	"cmp"
	"iter"
	"maps"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Oldest yields the keys of some tenants with a placement in L2, whole chunks, and of each tenant
// those first that have not been needed for the longest time. What changes meanwhile may be left
// out, and what becomes young is.
//
// The caller removes a tenant from salts when it needs no more of it. Oldest does so when there is
// no more. It reads all rows for the first 16 384 chunks, whoever they belong to, and again for four
// times as many. The writer goes on. It ends if wanted, which is asked every 1 024 rows, returns false.
func (t *Table) Oldest(salts map[string]bool, wanted func() bool) iter.Seq[Entry] {
	type tenant struct {
		from   uint64
		oldest smallest[aged]
	}
	return func(yield func(Entry) bool) {
		now := t.Clock()
		tenants := map[string]*tenant{}
		for salt := range salts {
			tenants[salt] = &tenant{}
		}
		for n := 1 << 14; len(salts) > 0; n = min(4*n, 1<<20) {
			maps.DeleteFunc(tenants, func(salt string, _ *tenant) bool { return !salts[salt] })
			for _, x := range tenants {
				x.oldest = smallest[aged]{n: max(n/len(salts), 16), compare: aged.compare}
			}
			t.scan(func(h *Holder) bool { return h.Tier == L2 }, func(n uint32, r *rows.Row, _ uint16) {
				if x := tenants[t.families.all[r.Family].key.Salt]; x != nil && r.Used() >= x.from && r.Used() <= now {
					x.oldest.add(aged{r.Used(), n})
				}
			}, wanted)
			if !wanted() {
				return
			}
			for _, salt := range slices.Sorted(maps.Keys(tenants)) {
				x := tenants[salt]
				for _, old := range x.oldest.sorted() {
					if !salts[salt] {
						break
					}
					for _, e := range t.aged(old.row, old.used, salt) {
						if !yield(e) {
							return
						}
					}
					x.from = old.used + 1
				}
				if !x.oldest.full {
					delete(salts, salt)
				}
			}
		}
	}
}

// aged is a row, and when it was used.
type aged struct {
	used uint64
	row  uint32
}

func (a aged) compare(b aged) int { return cmp.Compare(a.used, b.used) }

// aged returns the keys in L2 of the row that was used at a time, if there still is one.
func (t *Table) aged(n uint32, used uint64, salt string) (all []Entry) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	r := t.rows.At(n)
	if r.Family == 0 || r.Used() != used || t.families.all[r.Family].key.Salt != salt {
		return nil
	}
	f := t.families.all[r.Family].key
	hash, ranks := t.appendHash(nil, r, t.long[n]), uint16(0)
	for _, x := range t.rows.Records(r) {
		ranks |= x.Ranks()
	}
	for ; ranks != 0; ranks &= ranks - 1 {
		i := bits.TrailingZeros16(ranks)
		e := Entry{Key: f.Key(hash, JoinRank(f.Ranks, i))}
		if t.fill(r, i, Filter{Tier: L2}, &e); len(e.Placements) > 0 {
			all = append(all, e)
		}
	}
	return all
}
