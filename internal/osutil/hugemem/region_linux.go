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
	pageSize = 4 << 10 // blocks begin and end at page boundaries
	hugePage = 2 << 20 // on x86-64, and on arm64 with pages of 4 KB

	// least is the smallest block that is worth its own pages: 256 tables reach it at half
	// a million keys.
	least = 64 << 10

	// extentSize is how much address space is requested at a time. It costs nothing until
	// it is written to.
	extentSize = 64 << 20

	mostReady = 8 * hugePage // see Prepare
)

// Region is memory from the kernel. Create it with New; the zero value is not usable.
//
// Concurrency: any goroutine.
type Region struct {
	mu sync.Mutex
	*extents

	size  int // of the last block
	ready int // how much is prepared where the next ones of this size will be
}

// extents are the mappings that a region has from the kernel. They do not refer to the
// region, so that they can be returned when it is garbage.
type extents struct {
	all  [][]byte
	free []span // ordered by extent and position; no two are adjacent
}

// span is a free part of an extent.
type span struct{ extent, from, to int }

// New creates a region. Its memory returns to the kernel when the region is garbage.
func New() *Region {
	r := &Region{extents: new(extents)}
	runtime.AddCleanup(r, (*extents).unmap, r.extents)
	return r
}

func (e *extents) unmap() {
	for _, mem := range e.all {
		if err := unix.Munmap(mem); err != nil {
			panic(fmt.Sprintf("bug: unmap %d bytes: %v", len(mem), err))
		}
	}
}

// Alloc returns zeroed memory. It returns nil if size is so small that Go's heap does as
// well, or if the kernel has no memory.
func (r *Region) Alloc(size int) []byte {
	if size < least {
		return nil
	}
	size = (size + pageSize - 1) &^ (pageSize - 1)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.size, r.ready = size, -hugePage // this task has waited already: Prepare begins with the next
	i := r.room(size)
	if i < 0 {
		return nil
	}
	s := &r.free[i]
	at := s.from
	s.from += size
	mem := r.all[s.extent][at:s.from:s.from]
	if s.from == s.to {
		r.free = slices.Delete(r.free, i, i+1)
	}
	return mem
}

// Prepare pre-faults the memory of the next two blocks, assuming that they are as large as the last block. Each call
// faults in one huge page, which takes up to a few milliseconds. Calling Prepare between tasks avoids several page
// faults in the middle of one task.
func (r *Region) Prepare() {
	r.mu.Lock()
	var part []byte
	if most := min(2*r.size, mostReady); r.ready < most {
		if i := r.room(r.size); i >= 0 && r.ready >= 0 {
			s := r.free[i]
			to := min(s.from+most, s.to)
			part = r.all[s.extent][min(s.from+r.ready, to):min(s.from+r.ready+hugePage, to)]
		}
		r.ready += hugePage
	}
	r.mu.Unlock()
	if len(part) > 0 {
		// Raw, so that the caller keeps its place on the processor, as with a page fault. Before Linux 5.14 this does
		// nothing, and the first use provides the page.
		_, _, _ = unix.RawSyscall(unix.SYS_MADVISE, address(part), uintptr(len(part)), unix.MADV_POPULATE_WRITE)
	}
}

// room returns the first free span of a size, or -1.
func (e *extents) room(size int) int {
	i := slices.IndexFunc(e.free, func(s span) bool { return s.to-s.from >= size })
	if i < 0 && e.extend(size) {
		i = len(e.free) - 1
	}
	return i
}

func (e *extents) extend(size int) bool {
	size = max(extentSize, (size+hugePage-1)&^(hugePage-1))
	mem, err := unix.Mmap(-1, 0, size+hugePage, unix.PROT_READ|unix.PROT_WRITE,
		unix.MAP_ANON|unix.MAP_PRIVATE|unix.MAP_NORESERVE)
	if err != nil {
		return false
	}
	// If the kernel is old or configured without large pages, small ones are used.
	_ = unix.Madvise(mem, unix.MADV_HUGEPAGE)
	from := int(-address(mem) & (hugePage - 1))
	e.all = append(e.all, mem)
	e.free = append(e.free, span{len(e.all) - 1, from, from + size})
	return true
}

// Free releases memory returned by Alloc. The memory stays readable: code that still reads
// it sees zeros or its next use.
//
// Large pages that are completely free return to the kernel. The rest is zeroed here, so
// that all free memory is zero.
func (r *Region) Free(mem []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ready = min(r.ready, 0)
	at := address(mem)
	extent := slices.IndexFunc(r.all, func(e []byte) bool { return at-address(e) < uintptr(len(e)) })
	from := int(at - address(r.all[extent]))
	s := span{extent, from, from + len(mem)}
	i, _ := slices.BinarySearchFunc(r.free, s, func(a, b span) int {
		if a.extent != b.extent {
			return a.extent - b.extent
		}
		return a.from - b.from
	})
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

// zero clears the part from..to of a free span. Large pages that have become completely
// free return to the kernel, which zeroes them before their next use.
func (e *extents) zero(s span, from, to int) {
	mem := e.all[s.extent]
	shift := int(address(mem) & (hugePage - 1)) // the kernel chooses where an extent begins
	up := func(n int) int { return (n+shift+hugePage-1)&^(hugePage-1) - shift }
	down := func(n int) int { return (n+shift)&^(hugePage-1) - shift }
	first, last := max(up(s.from), down(from)), min(down(s.to), up(to))
	if first >= last || unix.Madvise(mem[first:last], unix.MADV_DONTNEED) != nil {
		clear(mem[from:to])
		return
	}
	if from < first {
		clear(mem[from:first])
	}
	if last < to {
		clear(mem[last:to])
	}
}

func address(mem []byte) uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(mem))) }
