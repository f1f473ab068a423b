package rows

import "unsafe"

// Memory is where large tables are. It may return nil; then they are in Go's heap.
type Memory interface {
	Alloc(size int) []byte
	Free(mem []byte)
}

// allocate returns n zero values without pointers, and their memory if it is outside of Go's heap.
func allocate[T any](n int, from Memory) ([]T, []byte) {
	if from != nil {
		if mem := from.Alloc(n * int(unsafe.Sizeof(*new(T)))); mem != nil {
			return unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(mem))), n), mem
		}
	}
	return make([]T, n), nil
}

// Rows are numbered from 1, and never move. Create them with New.
type Rows struct {
	memory   Memory
	segments []*[segmentRows]Row
	next     uint32 // the first that was never used
	free     uint32 // a free row, whose hash begins with the next one
	used     int
	lists    blocks
	shards   [shards]shard
}

// segmentRows makes segments of 64 KiB, which fit into the gaps that tables of slots leave when
// they grow.
const segmentRows = 1 << 10

// New returns no rows. memory is for large tables; nil means Go's heap.
func New(memory Memory) *Rows { return &Rows{memory: memory, next: 1, lists: blocks{memory: memory}} }

// At returns a row.
func (x *Rows) At(n uint32) *Row { return &x.segments[n/segmentRows][n%segmentRows] }

// End returns the first number that no row has had.
func (x *Rows) End() uint32 { return x.next }

// Len returns how many rows are not free.
func (x *Rows) Len() int { return x.used }

// Bytes returns how much memory the rows take, with all that leads to them.
func (x *Rows) Bytes() int64 {
	n := len(x.segments)*segmentRows*int(unsafe.Sizeof(Row{})) + x.lists.words*8
	for i := range x.shards {
		n += len(x.shards[i].slots) * 8
	}
	return int64(n)
}

// Take returns a free row, which is not changed. Until it has a slot, nobody finds it.
func (x *Rows) Take() uint32 {
	x.used++
	if n := x.free; n != 0 {
		x.free = uint32(x.At(n).Hash[0])
		return n
	}
	if int(x.next/segmentRows) == len(x.segments) {
		segment, _ := allocate[Row](segmentRows, x.memory)
		x.segments = append(x.segments, (*[segmentRows]Row)(segment))
	}
	x.next++
	if x.next == 0 {
		panic("bug: more than 4 billion chunks")
	}
	return x.next - 1
}

// Place gives a row its slot.
func (x *Rows) Place(n uint32, sum uint64) {
	x.shards[shardOf(sum)].insert(int(shardOf(sum)), tagOf(sum), n, x.memory)
}

// Free frees a row without records.
func (x *Rows) Free(n uint32, sum uint64) {
	x.shards[shardOf(sum)].remove(tagOf(sum), n, x.memory)
	x.used--
	*x.At(n) = Row{Hash: Hash{uint64(x.free)}}
	x.free = n
}

// Chunk is what a row is found by.
type Chunk struct {
	Hash   Hash
	Family uint32
	Sum    uint64 // of both
}

// ReadAhead reads where the search for some chunks will begin, so that the waits for memory overlap.
//
//go:noinline
func (x *Rows) ReadAhead(chunks []Chunk) (touched uint64) {
	for i := range chunks {
		if s := &x.shards[shardOf(chunks[i].Sum)]; len(s.slots) > 0 {
			touched += s.slots[s.home(tagOf(chunks[i].Sum))]
		}
	}
	return touched // else the compiler would leave the reads out
}

// Find returns a chunk's row, or 0.
func (x *Rows) Find(c *Chunk) uint32 {
	s := &x.shards[shardOf(c.Sum)]
	if len(s.slots) == 0 {
		return 0
	}
	tag := tagOf(c.Sum)
	for i := s.home(tag); s.slots[i] != 0; i = s.next(i) {
		if s.slots[i]>>32 == tag {
			n := uint32(s.slots[i])
			if r := x.At(n); r.Hash == c.Hash && r.Family == c.Family {
				return n
			}
		}
	}
	return 0
}

// Slots are those of new rows. They get their places at the end, shard by shard: that is much faster
// than tables that grow.
type Slots [shards][]uint64

// Add notes a row that has no slot.
func (s *Slots) Add(n uint32, sum uint64) {
	shard := &s[shardOf(sum)]
	*shard = append(*shard, tagOf(sum)<<32|uint64(n))
}

// PlaceAll gives all rows their slots. There must be no others.
func (x *Rows) PlaceAll(slots *Slots) {
	for i, all := range slots {
		if len(all) > 0 {
			x.shards[i].fill(i, all, x.memory)
		}
	}
}
