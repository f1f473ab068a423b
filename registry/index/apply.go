package index

import (
	"slices"
	"sync/atomic"
)

// prefetchKeys is the number of keys whose slots Apply prefetches at a time, so that their cache misses overlap.
const prefetchKeys = 32

// Apply admits and evicts keys in order: keys[i] is evicted when bit i%8 of
// evict[i/8] is set, else admitted; beyond the end of evict it is admitted. It
// returns how many keys were added and removed. Neither slice is kept. Writer only.
//
// Apply is a generic function instead of a method so that keys may be of the caller's own key type.
func Apply[K ~uint64, V any](x *Index[V], h *Holder[V], keys []K, evict []byte) (admitted, evicted int) {
	if h.droppedAt.Load() != 0 {
		return 0, 0
	}
	var hashes [prefetchKeys]uint64
	var sum uint64
	for start := 0; start < len(keys); start += prefetchKeys {
		part := keys[start:min(start+prefetchKeys, len(keys))]
		for i, key := range part {
			hashes[i] = mix(Key(key))
		}
		x.prefetch(hashes[:len(part)])
		for i, key := range part {
			if isBitSet(evict, start+i) {
				if x.evict(h, Key(key), hashes[i]) {
					sum -= KeySum(Key(key))
					evicted++
				}
			} else if x.admit(h, Key(key), hashes[i]) {
				sum += KeySum(Key(key))
				admitted++
			}
		}
	}
	h.addTotals(int64(admitted-evicted), sum)
	x.publish()
	return admitted, evicted
}

// isBitSet reports whether a bitmap has bit n. Bits beyond its end are not set.
func isBitSet(bitmap []byte, n int) bool { return n>>3 < len(bitmap) && bitmap[n>>3]&(1<<(n&7)) != 0 }

// prefetch loads each hash's first probe slot and its bucket in the eviction history into the CPU cache. The result
// has no meaning. Writer only.
func (x *Index[V]) prefetch(hashes []uint64) (seen uint64) {
	for _, hash := range hashes {
		// The high bits of a hash select the shard, and the remaining bits select the slot.
		slots := x.tables[hash>>(64-x.shardBits)].Load().slots
		firstProbe := scale(hash<<x.shardBits, len(slots))
		seen |= atomic.LoadUint64(&slots[firstProbe].val)
		seen |= uint64(x.evicted.bucket(hash).Load())
	}
	return seen
}

// Put admits a key for several holders at once, in any order, and returns how many did
// not hold it before. Loading a key with n holders this way makes one set instead of n.
// Dropped holders are skipped. The slice is not kept. Writer only.
//
// When an index is loaded shard by shard, as a freeze returns it, only the first shard
// grows step by step: the others will be as large, and get that size at once.
func (x *Index[V]) Put(key Key, holders []*Holder[V]) int {
	hash := mix(key)
	s := x.shardFor(hash)
	t := s.table.Load()
	i, old := t.find(key, hash<<x.shardBits)
	from := orEmpty(old)
	// Most keys are new and have one live holder. Their set can come from the cache of transitions.
	if len(holders) == 1 && from == emptySet && holders[0].droppedAt.Load() == 0 {
		holders[0].addTotals(1, KeySum(key))
		x.loadSlot(s, t, i, key, hash, old, x.transition(addHolder, from, holders[0]))
		return 1
	}

	// Build the union of the old set and the live holders in x.scratch.
	set := x.sets.get(from).holders
	setHash := x.sets.metaOf(uint32(from)).hash
	x.scratch = append(x.scratch[:0], set...)
	for _, h := range holders {
		if h.droppedAt.Load() == 0 {
			x.scratch = append(x.scratch, h)
		}
	}
	slices.SortFunc(x.scratch, func(a, b *Holder[V]) int { return compareSeq(a, b.seq) })
	x.scratch = slices.Compact(x.scratch)
	added := len(x.scratch) - len(set)
	if added == 0 {
		clear(x.scratch)
		return 0
	}
	sum := KeySum(key)
	// Update the added holders. Both sets are sorted, and the old set is a subset of the new one.
	rest := set
	for _, h := range x.scratch {
		if len(rest) > 0 && rest[0] == h {
			rest = rest[1:]
			continue
		}
		setHash += h.hash
		h.addTotals(1, sum)
	}
	x.loadSlot(s, t, i, key, hash, old, x.internScratch(setHash))
	return added
}

// loadSlot is updateSlot for bulk loading. If the table must grow, loadSlot sizes it like the largest shard loaded
// so far, which avoids repeated rebuilds.
func (x *Index[V]) loadSlot(s *shard, t *table, slotIndex int, key Key, hash, oldVal, newVal uint64) {
	// Sizing for 6/7 of the keys gives a load factor of 61 to 70%, the average for a table (see slotsFor).
	capacity := x.maxLoadedKeys * 6 / 7
	mustGrow := oldVal == 0 && s.used >= t.limit // The key needs a new slot, and the table is full.
	if mustGrow && s.live < capacity {
		x.bytes += s.rebuild(x.shardBits, capacity, x.memory)
		t = s.table.Load()
		slotIndex, _ = t.find(key, hash<<x.shardBits)
	}
	x.updateSlot(s, t, slotIndex, key, oldVal, newVal)
	x.maxLoadedKeys = max(x.maxLoadedKeys, s.live)
	x.publish()
}
