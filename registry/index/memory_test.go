package index

import (
	"runtime"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
)

// harshMemory also provides memory for small tables, fills freed memory with values that
// would mislead a reader, and reuses it at once. It is outside of Go's heap, because the
// race detector cannot know that a reader of reused memory notices and discards what it
// read.
type harshMemory struct {
	region *hugemem.Region

	mu    sync.Mutex
	free  [][]byte
	given int // and not freed
}

const harshPiece = 64 << 10

func (m *harshMemory) Alloc(size int) []byte {
	m.mu.Lock()
	defer m.mu.Unlock()
	if size > harshPiece {
		return nil
	}
	if len(m.free) == 0 {
		mem := m.region.Alloc(harshPiece)
		if mem == nil {
			return nil
		}
		m.free = append(m.free, mem)
	}
	mem := m.free[len(m.free)-1]
	m.free = m.free[:len(m.free)-1]
	m.given++
	clear(mem)
	return mem[:size]
}

func (m *harshMemory) Free(mem []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	mem = mem[:harshPiece]
	for i := range mem {
		mem[i] = 0xa5
	}
	m.free = append(m.free, mem)
	m.given--
}

// TestIndex_GivesBackMemory: each shard has one table's memory, whatever was rebuilt and
// frozen meanwhile, once the freezes are released.
func TestIndex_GivesBackMemory(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("no memory but Go's")
	}
	m := &harshMemory{region: hugemem.New()}
	x := New[int](Options{Shards: 4, Memory: m})
	h := x.NewHolder(0)
	for k := range Key(2000) {
		x.Admit(h, k)
	}
	f, g := x.Freeze(), x.Freeze()
	for k := range Key(4000) {
		x.Admit(h, 2000+k)
	}
	if m.given <= 4 {
		t.Errorf("%d tables beside two freezes, want those of the freezes too", m.given)
	}
	seen := 0
	for i := range f.Shards() {
		f.Range(i, func(Key, []*Holder[int]) { seen++ })
	}
	if seen != 2000 {
		t.Errorf("%d keys in the freeze, want 2000", seen)
	}
	f.Release()
	g.Release()
	if m.given != 4 {
		t.Errorf("%d tables have memory, want one for each of 4 shards", m.given)
	}
}
