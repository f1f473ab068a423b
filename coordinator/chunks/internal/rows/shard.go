package rows

const (
	numShards = 256
	minSlots  = 8
)

// shard is one part of the hash index: an open-addressing table with linear probing, from Chunk.Sum to row number.
type shard struct {
	// Each slot packs a tag (high 32 bits) and a row number (low 32 bits), or is 0 if free. The tag determines the
	// home slot, so slots can be moved without reading their rows.
	slots   []uint64
	used    int    // number of occupied slots
	offHeap []byte // the allocation behind slots, if it is outside the Go heap
}

// shardOf returns the shard index of a Chunk.Sum: its top 8 bits.
func shardOf(sum uint64) uint64 { return sum >> 56 }

// tagOf returns the tag of a Chunk.Sum: the 32 bits below the shard index.
func tagOf(sum uint64) uint64 { return sum >> 24 & 0xffffffff }

// homeSlot returns the index at which linear probing for a tag starts.
func (s *shard) homeSlot(tag uint64) int { return int(tag * uint64(len(s.slots)) >> 32) }

// nextSlot returns the index after i, wrapping around at the end of the table.
func (s *shard) nextSlot(i int) int {
	i++
	if i == len(s.slots) {
		return 0
	}
	return i
}

// distance returns the number of probe steps from one slot index to another.
func (s *shard) distance(from, to int) int {
	if to < from {
		return to - from + len(s.slots)
	}
	return to - from
}

// insert adds a row that is not in the shard yet, and first grows the table if it is 80% full.
func (s *shard) insert(shardIndex int, tag uint64, row uint32, memory Memory) {
	if s.used >= len(s.slots)-len(s.slots)/5 {
		s.resize(capacityFor(s.used, shardIndex), memory)
	}
	s.putSlot(tag<<32 | uint64(row))
	s.used++
}

// bulkLoad sizes an empty shard for the given slot values and inserts all of them.
func (s *shard) bulkLoad(shardIndex int, slots []uint64, memory Memory) {
	s.resize(capacityFor(len(slots), shardIndex), memory)
	for _, slot := range slots {
		s.putSlot(slot)
	}
	s.used = len(slots)
}

// capacityFor returns the number of slots for a table with the given number of used slots. The load factor varies
// from 67% to 59% with shardIndex, so that the shards do not all grow during the same batch.
func capacityFor(used, shardIndex int) int { return used + used*(50+shardIndex*20/numShards)/100 + 1 }

// putSlot stores a slot value at the first free position from its home slot. The table must have a free slot.
func (s *shard) putSlot(slot uint64) {
	i := s.homeSlot(slot >> 32)
	for s.slots[i] != 0 {
		i = s.nextSlot(i)
	}
	s.slots[i] = slot
}

// remove deletes a row's slot by backward shifting, which needs no tombstones, and shrinks the table if it is less
// than a sixth full. The row must be in the shard.
func (s *shard) remove(tag uint64, row uint32, memory Memory) {
	gap := s.homeSlot(tag)
	for uint32(s.slots[gap]) != row {
		gap = s.nextSlot(gap)
	}
	for i := s.nextSlot(gap); s.slots[i] != 0; i = s.nextSlot(i) {
		if s.distance(s.homeSlot(s.slots[i]>>32), i) >= s.distance(gap, i) {
			s.slots[gap] = s.slots[i]
			gap = i
		}
	}
	s.slots[gap] = 0
	s.used--
	if s.used < len(s.slots)/6 && len(s.slots) > minSlots {
		s.resize(s.used*2, memory)
	}
}

// resize rehashes the shard into a new table with the given number of slots, or minSlots if that is more.
func (s *shard) resize(slots int, memory Memory) {
	old := s.slots
	oldOffHeap := s.offHeap
	s.slots, s.offHeap = allocate[uint64](max(slots, minSlots), memory)
	for _, slot := range old {
		if slot != 0 {
			s.putSlot(slot)
		}
	}
	if oldOffHeap != nil {
		memory.Free(oldOffHeap)
	}
}
