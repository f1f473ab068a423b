package hugemem

import (
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestRegion_BlocksAreApartAndZero checks that blocks are zeroed, keep their contents while
// others are allocated and freed, and leave no gaps behind.
func TestRegion_BlocksAreApartAndZero(t *testing.T) {
	r := New()
	if r.Alloc(minBlockSize-1) != nil {
		t.Error("a block for less than is worth one")
	}
	rng := rand.New(rand.NewPCG(1, 1))
	blocks := map[byte][]byte{}
	const step = 4093 // every page
	for range 500 {
		id := byte(1 + rng.IntN(40))
		if mem := blocks[id]; mem != nil {
			for i := 0; i < len(mem); i += step {
				if mem[i] != id {
					t.Fatalf("block %d has %d at byte %d", id, mem[i], i)
				}
			}
			r.Free(mem)
			delete(blocks, id)
			continue
		}
		size := minBlockSize + rng.IntN(4*hugePageSize)
		if id == 1 {
			size += extentSize
		}
		mem := r.Alloc(size)
		if len(mem) < size {
			t.Fatalf("%d bytes, want %d", len(mem), size)
		}
		for i := 0; i < len(mem); i += step {
			if mem[i] != 0 {
				t.Fatalf("a new block has %d at byte %d", mem[i], i)
			}
			mem[i] = id
		}
		blocks[id] = mem
	}
	for _, mem := range blocks {
		r.Free(mem)
	}
	if len(r.free) != len(r.mappings) {
		t.Errorf("%d free parts in %d extents that are all free", len(r.free), len(r.mappings))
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
	resident := make([]byte, minBlockSize/pageSize)
	if _, _, err := unix.Syscall(unix.SYS_MINCORE, address(blocks[1]), minBlockSize, address(resident)); err != 0 {
		t.Fatal(err)
	}
	if slices.Max(resident)&1 != 0 {
		t.Errorf("the freed block still has resident pages: %v", resident)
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
// is garbage.
func TestRegion_GoesWithItsOwner(t *testing.T) {
	mem := New().Alloc(extentSize)
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); {
		runtime.GC()
		if unix.Madvise(mem, unix.MADV_NORMAL) == unix.ENOMEM { // not mapped
			return
		}
	}
	t.Error("the memory of a region that nobody has is still mapped")
}

// TestRegion_Prepare checks that the next block is in memory before it is used, and that each
// call does a part.
func TestRegion_Prepare(t *testing.T) {
	const size = 3 * hugePageSize
	resident := func(mem []byte) (n int) {
		pages := make([]byte, len(mem)/pageSize)
		if _, _, err := unix.Syscall(unix.SYS_MINCORE, address(mem), uintptr(len(mem)), address(pages)); err != 0 {
			t.Fatal(err)
		}
		for _, p := range pages {
			n += int(p & 1)
		}
		return n * pageSize
	}
	r := New()
	if unix.Madvise(r.Alloc(size), unix.MADV_POPULATE_WRITE) != nil {
		t.Skip("the kernel cannot do this")
	}
	next := r.mappings[0][r.free[0].from:][:size]
	for call, want := range []int{0, 1, 2, 3, 3} {
		r.Prepare()
		if got := resident(next); got != want*hugePageSize {
			t.Errorf("after call %d, %d bytes are there, want %d", call+1, got, want*hugePageSize)
		}
	}
	if mem := r.Alloc(size); address(mem) != address(next) {
		t.Error("another place was prepared")
	}
	runtime.KeepAlive(r)
}
