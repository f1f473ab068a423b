package chunks

import (
	"bytes"
	"cmp"
	"iter"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// compare gives the order of lists.
func (k Key) compare(other Key) int {
	if order := bytes.Compare(k.Hash, other.Hash); order != 0 {
		return order
	}
	return cmp.Or(strings.Compare(k.Model, other.Model), strings.Compare(k.Salt, other.Salt),
		cmp.Compare(k.Rank, other.Rank), cmp.Compare(k.Group, other.Group), k.Tags.compare(other.Tags))
}

// head returns the first 8 bytes of a hash.
func head(hash []byte) uint64 { return rows.NewHash(hash[:min(len(hash), 8)])[0] }

func (t *Table) head(n uint32, r *rows.Row) uint64 {
	if len(t.long) > 0 && t.long[n] != "" {
		return head([]byte(t.long[n]))
	}
	return r.Hash[0]
}

// List returns a page of the keys that have a selected placement, with those placements, and
// how many such keys there are. Keys are sorted by hash, then model, salt, rank, group and tags.
//
// It reads all rows at least twice, but the writer goes on: what changes meanwhile may be
// missing.
func (t *Table) List(f Filter, offset, limit int) (total int, page []Entry) {
	// Find a hash somewhat before the page: first by two bytes, then by more if many have those.
	offset = max(offset, 0)
	from, skip := uint64(0), offset
	for shift := 48; ; shift -= 16 {
		counts := make([]int, 1<<16)
		t.scan(f.selects(), func(n uint32, r *rows.Row, ranks uint16) {
			if head := t.head(n, r); shift == 48 || head>>(shift+16) == from>>(shift+16) {
				counts[head>>shift&0xffff] += bits.OnesCount16(ranks)
			}
		}, always)
		if shift == 48 {
			for _, n := range counts {
				total += n
			}
			if offset >= total || limit <= 0 {
				return total, nil
			}
		}
		prefix := 0
		for prefix < len(counts)-1 && skip >= counts[prefix] {
			skip -= counts[prefix]
			prefix++
		}
		if from |= uint64(prefix) << shift; counts[prefix] < 1<<16 || shift == 0 {
			break
		}
	}
	keys, to := smallest[Key]{n: skip + min(limit, total-offset), compare: Key.compare}, uint64(math.MaxUint64)
	t.scan(f.selects(), func(n uint32, r *rows.Row, ranks uint16) {
		if head := t.head(n, r); head < from || head > to {
			return
		}
		family, hash := &t.families.all[r.Family].key, t.appendHash(nil, r, t.long[n])
		for ; ranks != 0; ranks &= ranks - 1 {
			keys.add(family.Key(hash, JoinRank(family.Ranks, bits.TrailingZeros16(ranks))))
		}
		if keys.full {
			to = head(keys.all[keys.n-1].Hash)
		}
	}, always)
	all := keys.sorted()
	for _, key := range all[min(skip, len(all)):] {
		var e Entry
		t.mu.RLock()
		if t.entry(key, f, &e) {
			page = append(page, e)
		}
		t.mu.RUnlock()
	}
	return total, page
}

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
				x := tenants[t.families.all[r.Family].key.Salt]
				if x != nil && r.LastUsed() >= x.from && r.LastUsed() <= now {
					x.oldest.add(aged{r.LastUsed(), n})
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
	if r.Family == 0 || r.LastUsed() != used || t.families.all[r.Family].key.Salt != salt {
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
