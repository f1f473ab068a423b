package rows

import "unsafe"

// Memory allocates memory outside the Go heap. Alloc returns zeroed memory, or nil to make the caller use the Go heap.
type Memory interface {
	Alloc(size int) []byte
	Free(mem []byte)
	// Prepare does a part of the work for the next Alloc in advance.
	Prepare()
}

// allocate returns n zero values of a type that must not contain pointers. If the values are outside the Go heap,
// offHeap is the allocation to pass to Memory.Free; otherwise offHeap is nil.
func allocate[T any](n int, memory Memory) (values []T, offHeap []byte) {
	if memory != nil {
		if mem := memory.Alloc(n * int(unsafe.Sizeof(*new(T)))); mem != nil {
			return unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(mem))), n), mem
		}
	}
	return make([]T, n), nil
}

// Rows is a slab allocator of rows, with a hash index by chunk. Rows are numbered from 1 and never move in memory.
// Create a Rows with New.
type Rows struct {
	memory   Memory
	segments []*[rowsPerSegment]Row
	end      uint32           // lowest row number that has never been allocated
	freeList uint32           // number of the first free row, or 0
	inUse    int              // number of allocated rows
	overflow blockAllocator   // records of the rows that have more than two
	shards   [numShards]shard // the hash index
}

// rowsPerSegment gives segments of 64 KiB, which are small enough to reuse the memory that growing shards release.
const rowsPerSegment = 1 << 10

// New returns an empty set of rows. If memory is nil, all allocations use the Go heap.
func New(memory Memory) *Rows {
	return &Rows{memory: memory, end: 1, overflow: blockAllocator{memory: memory}}
}

// PrepareMemory has the Memory fault in the pages of the next allocation. A fault on a huge page can take
// milliseconds, so the writer calls PrepareMemory while it does not block readers. It needs no lock.
func (x *Rows) PrepareMemory() {
	if x.memory != nil {
		x.memory.Prepare()
	}
}

// At returns the row with number n. The pointer remains valid, because rows never move.
func (x *Rows) At(n uint32) *Row { return &x.segments[n/rowsPerSegment][n%rowsPerSegment] }

// End returns the exclusive upper bound of all row numbers allocated so far. Rows below the bound may be free.
func (x *Rows) End() uint32 { return x.end }

// Len returns the number of rows in use.
func (x *Rows) Len() int { return x.inUse }

// Bytes returns the memory used by the rows, their overflow records and the hash index.
func (x *Rows) Bytes() int64 {
	n := len(x.segments)*rowsPerSegment*int(unsafe.Sizeof(Row{})) + x.overflow.totalRecords*8
	for i := range x.shards {
		n += len(x.shards[i].slots) * 8
	}
	return int64(n)
}

// Alloc allocates a row and returns its number. The caller must initialize the row, and add it to the hash index
// with Index or IndexAll.
func (x *Rows) Alloc() uint32 {
	x.inUse++
	if n := x.freeList; n != 0 {
		x.freeList = uint32(x.At(n).Hash[0])
		return n
	}
	if int(x.end/rowsPerSegment) == len(x.segments) {
		segment, _ := allocate[Row](rowsPerSegment, x.memory)
		x.segments = append(x.segments, (*[rowsPerSegment]Row)(segment))
	}
	x.end++
	if x.end == 0 {
		panic("bug: more than 4 billion chunks")
	}
	return x.end - 1
}

// Index adds row n to the hash index, so that Find returns it. sum is the Chunk.Sum of the row's chunk.
func (x *Rows) Index(n uint32, sum uint64) {
	x.shards[shardOf(sum)].insert(int(shardOf(sum)), tagOf(sum), n, x.memory)
}

// Free removes row n from the hash index and releases it for reuse. The row must have no records. sum is the value
// that was passed to Index.
func (x *Rows) Free(n uint32, sum uint64) {
	x.shards[shardOf(sum)].remove(tagOf(sum), n, x.memory)
	x.inUse--
	*x.At(n) = Row{Hash: Hash{uint64(x.freeList)}}
	x.freeList = n
}

// Chunk is the lookup key of a row.
type Chunk struct {
	Hash   Hash
	Family uint32 // family ID
	Sum    uint64 // hash of the chunk hash and the family, which selects the shard and the slot
}

// Prefetch loads the home slots of the chunks into the CPU cache, so that the cache misses of the following Find
// calls overlap. The result is meaningless; it only keeps the compiler from removing the loads.
//
//go:noinline
func (x *Rows) Prefetch(chunks []Chunk) (touched uint64) {
	for i := range chunks {
		if s := &x.shards[shardOf(chunks[i].Sum)]; len(s.slots) > 0 {
			touched += s.slots[s.homeSlot(tagOf(chunks[i].Sum))]
		}
	}
	return touched
}

// Find returns the number of the chunk's row, or 0 if there is none.
func (x *Rows) Find(c *Chunk) uint32 {
	s := &x.shards[shardOf(c.Sum)]
	if len(s.slots) == 0 {
		return 0
	}
	tag := tagOf(c.Sum)
	for i := s.homeSlot(tag); s.slots[i] != 0; i = s.nextSlot(i) {
		if s.slots[i]>>32 == tag {
			n := uint32(s.slots[i])
			if r := x.At(n); r.Hash == c.Hash && r.Family() == c.Family {
				return n
			}
		}
	}
	return 0
}

// PendingIndex collects the hash index slots of new rows, by shard, while a snapshot is loaded. Building each shard
// once with IndexAll is much faster than growing it row by row.
type PendingIndex [numShards][]uint64

// Add queues row n for indexing. sum is the Chunk.Sum of the row's chunk.
func (p *PendingIndex) Add(n uint32, sum uint64) {
	shard := &p[shardOf(sum)]
	*shard = append(*shard, tagOf(sum)<<32|uint64(n))
}

// IndexAll builds the hash index from the queued rows. The index must be empty.
func (x *Rows) IndexAll(pending *PendingIndex) {
	for i, slots := range pending {
		if len(slots) > 0 {
			x.shards[i].bulkLoad(i, slots, x.memory)
		}
	}
}
