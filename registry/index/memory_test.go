package index

import (
	"runtime"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
)

// poisoningMemory is an allocator that exposes use after free: it overwrites freed blocks and reuses them immediately.
// The blocks are outside the Go heap, because the race detector would report readers that correctly detect and discard
// a stale read.
type poisoningMemory struct {
	region *hugemem.Region

	mu        sync.Mutex
	free      [][]byte
	allocated int // blocks in use
}

const blockSize = 64 << 10

func (*poisoningMemory) Prepare() {}

func (m *poisoningMemory) Alloc(size int) []byte {
	m.mu.Lock()
	defer m.mu.Unlock()
	if size > blockSize {
		return nil
	}
	if len(m.free) == 0 {
		mem := m.region.Alloc(blockSize)
		if mem == nil {
			return nil
		}
		m.free = append(m.free, mem)
	}
	mem := m.free[len(m.free)-1]
	m.free = m.free[:len(m.free)-1]
	m.allocated++
	clear(mem)
	return mem[:size]
}

func (m *poisoningMemory) Free(mem []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	mem = mem[:blockSize]
	for i := range mem {
		mem[i] = 0xa5
	}
	m.free = append(m.free, mem)
	m.allocated--
}

// TestIndex_FreesReplacedTables tests that a replaced table is kept while a frozen view needs it, and freed when the
// last one is released.
func TestIndex_FreesReplacedTables(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("off-heap memory needs Linux")
	}
	m := &poisoningMemory{region: hugemem.New()}
	idx := New[int](Options{Shards: 4, Memory: m})
	h := idx.NewHolder(0)
	for k := range Key(2000) {
		idx.Admit(h, k)
	}
	f, g := idx.Freeze(), idx.Freeze()
	for k := range Key(4000) {
		idx.Admit(h, 2000+k)
	}
	if m.allocated <= 4 {
		t.Errorf("got %d tables while frozen, want more than 4", m.allocated)
	}
	seen := 0
	for i := range f.Shards() {
		f.Range(i, func(Key, []*Holder[int]) { seen++ })
	}
	if seen != 2000 {
		t.Errorf("got %d keys in the freeze, want 2000", seen)
	}

	f.Release()
	g.Release()
	if m.allocated != 4 {
		t.Errorf("got %d tables after the release, want 4, one per shard", m.allocated)
	}
}
