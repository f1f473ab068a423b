package hugemem

import (
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// residentBytes returns how much of a block is in physical memory.
func residentBytes(t *testing.T, mem []byte) (n int) {
	t.Helper()
	pages := make([]byte, len(mem)/pageSize)
	if _, _, err := unix.Syscall(unix.SYS_MINCORE, address(mem), uintptr(len(mem)), address(pages)); err != 0 {
		t.Fatal(err)
	}
	const residentBit = 1 // see mincore(2)
	for _, status := range pages {
		if status&residentBit != 0 {
			n += pageSize
		}
	}
	return n
}

// TestRegion_BlocksAreApartAndZero checks that blocks are zeroed, keep their contents while
// others are allocated and freed, and leave no gaps behind.
func TestRegion_BlocksAreApartAndZero(t *testing.T) {
	r := New()
	if r.Alloc(minBlockSize-1) != nil {
		t.Error("got a block below the minimum size, want nil")
	}
	rng := rand.New(rand.NewPCG(1, 1))
	blocks := map[byte][]byte{}
	const step = 4093 // just less than a page, so that every page is touched
	// Each round picks a random ID. It frees the block with that ID, or allocates one and marks it with the ID.
	for range 500 {
		id := byte(1 + rng.IntN(40))
		if mem := blocks[id]; mem != nil {
			for i := 0; i < len(mem); i += step {
				if mem[i] != id {
					t.Fatalf("block %d: got %d at byte %d, want its ID", id, mem[i], i)
				}
			}
			r.Free(mem)
			delete(blocks, id)
			continue
		}
		size := minBlockSize + rng.IntN(4*hugePageSize)
		if id == 1 { // One block is larger than an extent.
			size += extentSize
		}
		mem := r.Alloc(size)
		if len(mem) < size {
			t.Fatalf("got %d bytes, want %d", len(mem), size)
		}
		for i := 0; i < len(mem); i += step {
			if mem[i] != 0 {
				t.Fatalf("new block: got %d at byte %d, want 0", mem[i], i)
			}
			mem[i] = id
		}
		blocks[id] = mem
	}
	for _, mem := range blocks {
		r.Free(mem)
	}
	if len(r.free) != len(r.mappings) {
		t.Errorf("got %d free ranges, want one for each of the %d extents", len(r.free), len(r.mappings))
	}
}

func TestRegion_WithBasePagesReleasesExactlyTheFreedBlock(t *testing.T) {
	if unix.Getpagesize() != pageSize {
		t.Skip("the kernel's pages are larger")
	}
	r := NewWithBasePages()
	var blocks [3][]byte
	for i := range blocks {
		blocks[i] = r.Alloc(minBlockSize)
		for j := range blocks[i] {
			blocks[i][j] = 1
		}
	}
	r.Free(blocks[1])
	if got := residentBytes(t, blocks[1][:minBlockSize]); got != 0 {
		t.Errorf("got %d resident bytes in the freed block, want 0", got)
	}
	for i, want := range []byte{1, 0, 1} {
		if slices.Min(blocks[i]) != want || slices.Max(blocks[i]) != want {
			t.Errorf("block %d does not consist of the byte %d", i, want)
		}
	}
	runtime.KeepAlive(r)
}

// TestRegion_FreedStaysReadable checks that a freed block can still be read while the
// region exists.
func TestRegion_FreedStaysReadable(t *testing.T) {
	r := New()
	mem := r.Alloc(3 * hugePageSize)
	mem[hugePageSize] = 1
	r.Free(mem)
	if mem[hugePageSize] != 0 {
		t.Error("freed memory is not zero")
	}
	runtime.KeepAlive(r)
}

// TestRegion_GoesWithItsOwner checks that the memory returns to the kernel when the region
// is garbage collected.
func TestRegion_GoesWithItsOwner(t *testing.T) {
	mem := New().Alloc(extentSize)
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); {
		runtime.GC()
		if unix.Madvise(mem, unix.MADV_NORMAL) == unix.ENOMEM { // not mapped
			return
		}
	}
	t.Error("the memory of an unreachable region is still mapped")
}

// TestRegion_Prepare checks that Prepare faults in the next block before it is used. The first call after an
// allocation does nothing, and each later one faults in one huge page.
func TestRegion_Prepare(t *testing.T) {
	const size = 3 * hugePageSize
	r := New()
	if unix.Madvise(r.Alloc(size), unix.MADV_POPULATE_WRITE) != nil {
		t.Skip("the kernel lacks MADV_POPULATE_WRITE")
	}
	next := r.mappings[0][r.free[0].from:][:size]
	for call, wantPages := range []int{0, 1, 2, 3, 3} {
		r.Prepare()
		if got := residentBytes(t, next); got != wantPages*hugePageSize {
			t.Errorf("after call %d: got %d resident bytes, want %d", call+1, got, wantPages*hugePageSize)
		}
	}
	if mem := r.Alloc(size); address(mem) != address(next) {
		t.Error("Alloc returned another block than the prepared one")
	}
	runtime.KeepAlive(r)
}
