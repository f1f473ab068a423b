package chunks

import (
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// This file maintains the running totals from which usage, limits, engine layouts and digests are computed without
// reading rows. The caller of each method must hold Table.mu for writing.

// totals is a number of placements and their combined size in bytes.
type totals struct{ keys, bytes int64 }

// holderUsage counts the placements of one holder in one key family.
type holderUsage struct {
	totals
	keysByRank [ranksPerFamily]int32 // rank index -> number of placements
}

// accountRecord updates all totals and the holder's digest after the rank mask of a record has changed from oldRanks to
// newRanks. Only the holder and the size of record are used. familyID and sum are the family and chunkSum of its row.
func (t *Table) accountRecord(familyID uint32, sum uint64, record rows.Record, oldRanks, newRanks uint16) {
	holder := &t.holders.entries[record.Holder()].value
	family := &t.families.entries[familyID].value
	size := t.sizes.entries[record.Size()].key
	holder.digest += recordDigest(sum, size, newRanks) - recordDigest(sum, size, oldRanks)

	if holder.cachedFamilyID != familyID {
		holder.cachedFamilyID = familyID
		holder.cachedUsage = holder.usage[familyID]
		if holder.cachedUsage == nil {
			holder.cachedUsage = &holderUsage{}
			holder.usage[familyID] = holder.cachedUsage
		}
	}
	usage := holder.cachedUsage
	t.accountRanks(family.shape, usage, newRanks&^oldRanks, 1)
	t.accountRanks(family.shape, usage, oldRanks&^newRanks, -1)

	keysDelta := int64(bits.OnesCount16(newRanks) - bits.OnesCount16(oldRanks))
	t.accountFamily(family, holder.Tier, keysDelta, keysDelta*size)
	holder.total.keys += keysDelta
	holder.total.bytes += keysDelta * size
	usage.bytes += keysDelta * size
	transition := adjustCount(&usage.keys, keysDelta)
	if transition != 0 && len(holder.usage) == 1 { // The holder gained its first placement or lost its last.
		t.live.holders += transition
		t.liveNameBytes += transition * holder.Holder.nameBytes()
	}
	if transition < 0 {
		delete(holder.usage, familyID)
		holder.cachedFamilyID = 0
		holder.cachedUsage = nil
	}
}

// accountFamily adds a number of placements and their bytes to the totals of a key family, of the family's shape and
// variant, and of the table. The deltas are negative for a removal.
func (t *Table) accountFamily(family *familyState, tier Tier, keysDelta, bytesDelta int64) {
	t.live.keys += keysDelta
	transition := adjustCount(&family.stored.keys, keysDelta)
	t.live.families += transition
	t.liveNameBytes += transition * family.nameBytes
	family.stored.bytes += bytesDelta
	if tier == L2 {
		family.inL2.keys += keysDelta
		family.inL2.bytes += bytesDelta
	}
	family.shape.stored.keys += keysDelta
	family.shape.stored.bytes += bytesDelta
	if family.isAdapter {
		family.shape.adapterKeys += keysDelta
	}
	if family.variant != nil {
		family.variant.keys += keysDelta
	}
}

// accountRanks adds delta to a holder's number of placements for each rank in the mask. If the shape thereby gains the
// first holder of a rank or loses the last, the model's engine layout changes, and the visibility version increases.
func (t *Table) accountRanks(shape *shapeStats, usage *holderUsage, ranks uint16, delta int32) {
	for ; ranks != 0; ranks &= ranks - 1 {
		rankIndex := bits.TrailingZeros16(ranks)
		transition := adjustCount(&usage.keysByRank[rankIndex], delta)
		if transition == 0 {
			continue
		}
		if adjustCount(&shape.holdersByRank[rankIndex], transition) != 0 {
			t.visibilityVersion++
		}
	}
}

// adjustCount adds delta to *count. It returns 1 if the count changed from zero to nonzero, -1 if the count changed
// from nonzero to zero, and 0 otherwise.
func adjustCount[N int | int32 | int64](count *N, delta N) int {
	old := *count
	*count += delta
	switch {
	case old == 0 && delta != 0:
		return 1
	case old != 0 && *count == 0:
		return -1
	}
	return 0
}
