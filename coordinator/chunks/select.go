package chunks

import (
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// UsageIn returns the placements and bytes of the matching namespaces in each storage, in no particular order. Unlike
// Usage, it includes hidden placements, and leaves Salt empty. match runs under the table's lock.
//
// Cost: linear in the number of (holder, key family) pairs. No rows are read.
func (t *Table) UsageIn(match func(Namespace) bool) (result []Usage) {
	indexOf := map[storageKey]int{}
	holderID := 0
	for more := true; more; {
		t.withReadLock(func() {
			numHolders := len(t.holders.entries)
			for numRead := 0; holderID < numHolders && numRead < usageEntriesPerLock; holderID++ {
				holder := &t.holders.entries[holderID].value
				numRead += 1 + len(holder.usage)
				for familyID, usage := range holder.usage {
					if usage.keys == 0 || !match(t.families.entries[familyID].key.Namespace()) {
						continue
					}
					key := holder.storageKey()
					if _, seen := indexOf[key]; !seen {
						indexOf[key] = len(result)
						storage := Holder{
							Instance: key.instance, Tier: key.tier, Backend: key.backend, Shared: key.shared,
						}
						result = append(result, Usage{Holder: storage})
					}
					result[indexOf[key]].Keys += usage.keys
					result[indexOf[key]].Bytes += usage.bytes
				}
			}
			more = holderID < numHolders
		})
	}
	return result
}

// WalkIn calls visit for each visible placement in the matching namespaces, until visit returns false. match runs under
// the table's lock, and visit does not. The key's hash is valid until visit returns.
//
// Cost: WalkIn reads all rows, without blocking the writer for long. A placement that changes concurrently may be
// missed.
func (t *Table) WalkIn(match func(Namespace) bool, visit func(holder *Holder, key Key) bool) {
	type heldChunk struct {
		scannedChunk
		holder *Holder
	}
	var batch []heldChunk
	collect := func(rowNum uint32, row *rows.Row, _ uint16) {
		family := &t.families.entries[row.Family()].key
		if !match(family.Namespace()) {
			return
		}
		for _, record := range t.rows.Records(row) {
			if t.isVisible(record.Holder()) {
				chunk := scannedChunk{Family: *family, rankMask: record.Ranks()}
				t.appendHash(chunk.hash[:0], row, t.longHashes[rowNum]) // Fills the array in place.
				batch = append(batch, heldChunk{chunk, t.holders.entries[record.Holder()].value.Holder})
			}
		}
	}
	t.scanRows(nil, collect, func() bool {
		for i := range batch {
			chunk := &batch[i]
			for ranks := chunk.rankMask; ranks != 0; ranks &= ranks - 1 {
				kvRank := JoinRank(chunk.Ranks, bits.TrailingZeros16(ranks))
				if !visit(chunk.holder, chunk.Key(chunk.hash[:chunk.Width], kvRank)) {
					return false
				}
			}
		}
		batch = batch[:0]
		return true
	})
}
