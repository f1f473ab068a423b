package rows

import "math/bits"

// blockAllocator allocates blocks for the records of rows that have more than two. Block capacities are powers of
// two. A block's ID is the number of its first unit, counted across all segments.
type blockAllocator struct {
	memory    Memory
	segments  [][]Record
	usedUnits uint32 // units allocated from the last segment
	// freeLists holds the first free block of each capacity, indexed by the capacity's bit length, or 0. The first
	// record of a free block is the ID of the next one.
	freeLists    [33]uint32
	totalRecords int // capacity of all segments
}

const (
	recordsPerUnit  = 4       // a unit is the smallest block
	unitsPerSegment = 1 << 13 // a larger block gets a segment of its own
)

// blockSizeFor returns the capacity of the smallest block that holds n records.
func blockSizeFor(n int) int { return max(recordsPerUnit, 1<<bits.Len(uint(n-1))) }

// at returns the first n records of the block with the given ID.
func (b *blockAllocator) at(block uint32, n int) []Record {
	start := int(block%unitsPerSegment) * recordsPerUnit
	return b.segments[block/unitsPerSegment][start : start+n : start+n]
}

// alloc returns the ID, never 0, of a block for n records. n must be a result of blockSizeFor. The block is not zeroed.
func (b *blockAllocator) alloc(n int) uint32 {
	freeList := &b.freeLists[bits.Len(uint(n))]
	if block := *freeList; block != 0 {
		*freeList = uint32(b.at(block, 1)[0])
		return block
	}
	units := uint32(n / recordsPerUnit)
	if b.usedUnits+units > unitsPerSegment || len(b.segments) == 0 {
		if len(b.segments) == 0 {
			b.segments = append(b.segments, nil) // Segment 0 stays empty, so that no block has ID 0.
		}
		segment, _ := allocate[Record](max(n, unitsPerSegment*recordsPerUnit), b.memory)
		b.segments = append(b.segments, segment)
		b.totalRecords += len(segment)
		b.usedUnits = 0
	}
	block := uint32(len(b.segments)-1)*unitsPerSegment + b.usedUnits
	b.usedUnits += units
	return block
}

// free returns a block that was allocated for n records to its free list.
func (b *blockAllocator) free(block uint32, n int) {
	freeList := &b.freeLists[bits.Len(uint(n))]
	b.at(block, 1)[0] = Record(*freeList)
	*freeList = block
}
