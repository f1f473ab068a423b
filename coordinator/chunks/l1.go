package chunks

import (
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// L1Keys returns the number of placements in a server's own L1, including hidden ones.
func (t *Table) L1Keys(instance string) (keys int64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, holder := range t.ownedBy(instance) {
		if t.marks[holder].tier != L1 {
			continue
		}
		for _, u := range t.holders.all[holder].of.usage {
			keys += u.keys
		}
	}
	return keys
}

// WalkL1 calls visit for each visible placement in the own L1 of the given servers. The key's hash is
// valid until visit returns.
//
// WalkL1 reads all rows once and does not block the writer. A placement that changes meanwhile may be
// missed.
func (t *Table) WalkL1(instances map[string]bool, visit func(holder *Holder, key Key)) {
	type found struct {
		scanned
		holder *Holder
	}
	wanted := func(h *Holder) bool { return h.Tier == L1 && !h.Shared && instances[h.Instance] }
	var pending []found
	collect := func(n uint32, row *rows.Row, _ uint16) {
		for _, record := range t.rows.Records(row) {
			holder := t.holders.all[record.Holder()].of.Holder
			if !t.visible(record.Holder()) || !wanted(holder) {
				continue
			}
			chunk := scanned{Family: t.families.all[row.Family].key, ranks: record.Ranks()}
			t.appendHash(chunk.hash[:0], row, t.long[n])
			pending = append(pending, found{scanned: chunk, holder: holder})
		}
	}
	t.scan(wanted, collect, func() bool {
		for i := range pending {
			f := &pending[i]
			for ranks := f.ranks; ranks != 0; ranks &= ranks - 1 {
				visit(f.holder, f.Key(f.hash[:f.Width], JoinRank(f.Ranks, bits.TrailingZeros16(ranks))))
			}
		}
		pending = pending[:0]
		return true
	})
}
