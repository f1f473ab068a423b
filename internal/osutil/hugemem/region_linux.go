package hugemem

import (
	"fmt"
	"runtime"
	"slices"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	pageSize     = 4 << 10 // blocks begin and end at page boundaries
	hugePageSize = 2 << 20 // on x86-64, and on arm64 with 4 KB base pages

	// minBlockSize is the smallest allocation that a Region from New serves, in bytes. An index with 256 tables
	// reaches this table size at about half a million keys.
	minBlockSize = 64 << 10

	// extentSize is the minimum size of one mapping, in bytes. Mapped address space uses no physical memory until it
	// is written.
	extentSize = 64 << 20

	// maxPrefaultBytes limits how much memory Prepare pre-faults ahead of the next allocation.
	maxPrefaultBytes = 8 * hugePageSize
)

// Region is a first-fit allocator over anonymous memory mappings. Create a Region with New; the zero value is not
// usable.
//
// Concurrency: safe for concurrent use.
type Region struct {
	mu sync.Mutex // guards all fields, including those of extents
	*extents

	// minBlockSize is the smallest allocation that the Region serves, in bytes. It never changes.
	minBlockSize int
	// lastBlockSize is the size of the most recently requested block, in bytes, and at least 64 KB.
	lastBlockSize int
	// prefaultedBytes counts the bytes that Prepare has pre-faulted at the start of the free span that the next
	// block is expected to use. A negative value makes the next call of Prepare skip pre-faulting.
	prefaultedBytes int
}

// extents holds the mappings of a Region and their free list. It has no pointer to the Region, so that the cleanup
// function can unmap the memory after the Region becomes unreachable.
type extents struct {
	mappings [][]byte // one mmap result per extent
	free     []span   // sorted by extent and offset; adjacent spans are always merged
	// basePages is true if the mappings do not use huge pages. It never changes.
	basePages bool
}

// span is the free byte range [from, to) of the mapping with the index extent.
type span struct{ extent, from, to int }

// New creates an empty Region. Its memory is unmapped when the Region is garbage collected.
func New() *Region { return newRegion(minBlockSize) }

// NewFineGrained is like New, but the Region serves blocks from 4 KB on. It suits an index of many small shards, which
// would otherwise count twice: on the Go heap, and in the garbage collector's headroom.
func NewFineGrained() *Region { return newRegion(pageSize) }

// NewWithBasePages is like New, but the Region does not use huge pages. It suits slices that grow with Append:
// neither their spare capacity nor the holes that they leave behind take any memory.
func NewWithBasePages() *Region {
	r := New()
	r.basePages = true
	return r
}

func newRegion(minBlockSize int) *Region {
	r := &Region{extents: new(extents), minBlockSize: minBlockSize}
	runtime.AddCleanup(r, (*extents).unmap, r.extents)
	return r
}

// unmap releases all mappings to the kernel.
func (e *extents) unmap() {
	for _, mem := range e.mappings {
		if err := unix.Munmap(mem); err != nil {
			panic(fmt.Sprintf("bug: unmap %d bytes: %v", len(mem), err))
		}
	}
}

// Alloc returns a zeroed block of size bytes, rounded up to a whole number of pages. It returns nil if size is below
// the Region's minimum or if mmap fails. The caller should then use the Go heap.
func (r *Region) Alloc(size int) []byte {
	if size < r.minBlockSize {
		return nil
	}
	size = (size + pageSize - 1) &^ (pageSize - 1)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastBlockSize = max(size, minBlockSize)
	// The caller's current task already pays for this allocation, so the next call of Prepare does no work.
	r.prefaultedBytes = -hugePageSize
	i := r.findOrMapSpan(size)
	if i < 0 {
		return nil
	}
	s := &r.free[i]
	start := s.from
	s.from += size
	mem := r.mappings[s.extent][start:s.from:s.from]
	if s.from == s.to {
		r.free = slices.Delete(r.free, i, i+1)
	}
	return mem
}

// Prepare pre-faults part of the memory that the next calls of Alloc are expected to return. Each call faults in at
// most one huge page, which takes up to a few milliseconds. The first call after an allocation faults in nothing.
// Later calls continue until twice the size of that block, but at most maxPrefaultBytes, is covered.
// Calling Prepare between tasks avoids several page faults in the middle of one task.
func (r *Region) Prepare() {
	r.mu.Lock()
	var toPrefault []byte
	if limit := min(2*r.lastBlockSize, maxPrefaultBytes); r.prefaultedBytes < limit {
		if i := r.findOrMapSpan(r.lastBlockSize); i >= 0 && r.prefaultedBytes >= 0 {
			s := r.free[i]
			to := min(s.from+limit, s.to)
			from := s.from + r.prefaultedBytes
			toPrefault = r.mappings[s.extent][min(from, to):min(from+hugePageSize, to)]
		}
		r.prefaultedBytes += hugePageSize
	}
	r.mu.Unlock()
	if len(toPrefault) > 0 {
		// RawSyscall keeps the goroutine on its scheduler P, as an ordinary page fault does. Before Linux 5.14 the
		// call fails harmlessly, and the page is faulted in on first use.
		_, _, _ = unix.RawSyscall(unix.SYS_MADVISE, address(toPrefault), uintptr(len(toPrefault)),
			unix.MADV_POPULATE_WRITE)
	}
}

// findOrMapSpan returns the index in e.free of the first span with at least size bytes. It maps a new extent if no
// span is large enough, and returns -1 if that fails.
func (e *extents) findOrMapSpan(size int) int {
	i := slices.IndexFunc(e.free, func(s span) bool { return s.to-s.from >= size })
	if i < 0 && e.mapExtent(size) {
		i = len(e.free) - 1
	}
	return i
}

// mapExtent maps a new extent of at least size bytes and appends it to the free list. It reports whether mmap
// succeeded. The mapping includes one extra huge page, so that the free span can start on a huge page boundary.
func (e *extents) mapExtent(size int) bool {
	size = max(extentSize, (size+hugePageSize-1)&^(hugePageSize-1))
	mem, err := unix.Mmap(-1, 0, size+hugePageSize, unix.PROT_READ|unix.PROT_WRITE,
		unix.MAP_ANON|unix.MAP_PRIVATE|unix.MAP_NORESERVE)
	if err != nil {
		return false
	}
	advice := unix.MADV_HUGEPAGE
	if e.basePages {
		advice = unix.MADV_NOHUGEPAGE
	}
	// The error is ignored: a kernel without transparent huge pages falls back to base pages.
	_ = unix.Madvise(mem, advice)
	from := int(-address(mem) & (hugePageSize - 1))
	e.mappings = append(e.mappings, mem)
	e.free = append(e.free, span{extent: len(e.mappings) - 1, from: from, to: from + size})
	return true
}

// Free releases a block returned by Alloc. The block stays mapped, so a late reader sees zeros or the data of a later
// allocation.
//
// Huge pages that become completely free are returned to the kernel. Free zeroes the rest of the block, so all free
// memory reads as zero.
func (r *Region) Free(mem []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.prefaultedBytes = min(r.prefaultedBytes, 0)
	addr := address(mem)
	extent := slices.IndexFunc(r.mappings, func(e []byte) bool { return addr-address(e) < uintptr(len(e)) })
	from := int(addr - address(r.mappings[extent]))
	s := span{extent: extent, from: from, to: from + len(mem)}
	i, _ := slices.BinarySearchFunc(r.free, s, func(a, b span) int {
		if a.extent != b.extent {
			return a.extent - b.extent
		}
		return a.from - b.from
	})
	// Merge the block with the adjacent free spans.
	if i < len(r.free) && r.free[i].extent == extent && r.free[i].from == s.to {
		s.to = r.free[i].to
		r.free = slices.Delete(r.free, i, i+1)
	}
	if i > 0 && r.free[i-1].extent == extent && r.free[i-1].to == s.from {
		s.from = r.free[i-1].from
		r.free[i-1] = s
	} else {
		r.free = slices.Insert(r.free, i, s)
	}
	r.zero(s, from, from+len(mem))
}

// freeIfOwned frees the block at start that was allocated for size bytes, unless that memory is on the Go heap.
func (r *Region) freeIfOwned(start unsafe.Pointer, size int) {
	r.mu.Lock()
	owned := slices.ContainsFunc(r.mappings, func(e []byte) bool { return uintptr(start)-address(e) < uintptr(len(e)) })
	r.mu.Unlock()
	if owned {
		r.Free(unsafe.Slice((*byte)(start), (size+pageSize-1)&^(pageSize-1)))
	}
}

// zero clears the byte range [from, to) of an extent. The range must lie within the free span s. Huge pages that have
// become completely free are returned to the kernel, which zeroes them before their next use.
func (e *extents) zero(s span, from, to int) {
	mem := e.mappings[s.extent]
	// With larger kernel pages, madvise would also clear a neighboring block.
	if e.basePages && unix.Getpagesize() == pageSize && unix.Madvise(mem[from:to], unix.MADV_DONTNEED) == nil {
		return
	}
	misalignment := int(address(mem) & (hugePageSize - 1)) // a mapping need not start on a huge page boundary
	alignUp := func(n int) int { return (n+misalignment+hugePageSize-1)&^(hugePageSize-1) - misalignment }
	alignDown := func(n int) int { return (n+misalignment)&^(hugePageSize-1) - misalignment }
	releaseFrom := max(alignUp(s.from), alignDown(from))
	releaseTo := min(alignDown(s.to), alignUp(to))
	if releaseFrom >= releaseTo || unix.Madvise(mem[releaseFrom:releaseTo], unix.MADV_DONTNEED) != nil {
		clear(mem[from:to])
		return
	}
	if from < releaseFrom {
		clear(mem[from:releaseFrom])
	}
	if releaseTo < to {
		clear(mem[releaseTo:to])
	}
}

// address returns the address of the first byte of mem.
func address(mem []byte) uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(mem))) }
