package chunks

// MaxWeight is the largest result of Table.Weight: 4 TiB. Servers can report absurd sizes, and the sum of the weights
// of all pins must fit in an int64.
const MaxWeight = 1 << 42

// Weight returns the number of bytes to charge for pinning a key: the total size of its L2 placements, summed over all
// object groups. A group that is not in L2 yet counts with the size of its largest L1 placement. If the key is not
// stored at all, the weight is the model's average key size. The result is the same on all replicas.
func (t *Table) Weight(k Key) (bytes int64) { return t.WeightOfVariants(k, []Tags{k.Tags}) }

// WeightOfVariants returns the number of bytes to charge for pinning a key in several variants. It is like Weight, but
// ignores k.Tags and adds up the key's stored sizes under each of the given tags.
func (t *Table) WeightOfVariants(k Key, variants []Tags) (bytes int64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	var largestAverage int64
	for _, tags := range variants {
		k.Tags = tags
		stored, average := t.weightInAllGroups(k)
		bytes = addWeight(bytes, stored)
		largestAverage = max(largestAverage, average)
	}
	if bytes == 0 {
		return largestAverage
	}
	return bytes
}

// weightInAllGroups returns the stored size of a key, which is 0 if the key is not stored, and the average size of such
// a key among all tenants of the model. Both are in bytes, summed over all object groups. The caller must hold t.mu.
func (t *Table) weightInAllGroups(k Key) (stored, average int64) {
	family, rankIndex := k.Family()
	for shape, stats := range t.shapesByModel[family.Model] {
		family.Group = shape.Group
		if shape != family.shape() {
			continue
		}
		// Test for placements, not for an ID: whether an empty family still has an ID differs between replicas.
		if shape.Group != 0 && t.families.entries[t.families.ids[family]].value.stored.keys == 0 {
			continue
		}
		if stats.stored.keys > 0 {
			average = addWeight(average, stats.stored.bytes/stats.stored.keys)
		}
		stored = addWeight(stored, t.weightInFamily(family, rankIndex, k.Hash))
	}
	return stored, average
}

// weightInFamily returns the total size in bytes of the L2 placements of one rank of a chunk. If that is 0, it returns
// the size of the rank's largest placement in any tier. Hidden placements count too. The caller must hold t.mu.
func (t *Table) weightInFamily(f Family, rankIndex int, hash []byte) int64 {
	row := t.findRow(f, hash)
	if row == nil {
		return 0
	}
	var l2Bytes, largest int64
	for _, record := range t.rows.Records(row) {
		if record.Ranks()&(1<<rankIndex) == 0 || t.holderAttrs[record.Holder()].dropped {
			continue
		}
		size := t.sizes.entries[record.Size()].key
		if t.holderAttrs[record.Holder()].tier == L2 {
			l2Bytes = addWeight(l2Bytes, size)
		}
		largest = max(largest, addWeight(0, size))
	}
	if l2Bytes == 0 {
		return largest
	}
	return l2Bytes
}

// addWeight returns weight plus bytes, saturating at MaxWeight. A negative bytes, which results when a total of absurd
// sizes overflows, counts as 0.
func addWeight(weight, bytes int64) int64 {
	return min(weight+min(max(bytes, 0), MaxWeight), MaxWeight)
}
