package chunks

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
)

// TestLoader_DamagedPages changes numbers in a good page. Each must be refused or loaded,
// and what is loaded can be read.
func TestLoader_DamagedPages(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	table := New(Options{})
	families := []Family{World(Family{Model: "m", Width: 8}, 8)[0].Family, {Width: 40}}
	runs := []Run{{Ranks: 3, Hashes: []byte("aaaaaaaabbbbbbbb")},
		{Family: 1, Ranks: 1, Hashes: bytes.Repeat([]byte("c"), 80)}}
	for _, h := range []Holder{{Instance: "a", Tier: L1}, {Instance: "a", Tier: L2}, {Instance: "b", Tier: L2}} {
		table.Store(h, families, runs)
	}
	runs[0].Times = 7
	table.Access(L2, families, runs[:1])
	snapshot := table.Snapshot()
	defer snapshot.Release()
	var good Page
	for p := range snapshot.Pages() {
		good = *p
	}
	number := func() int { return pickOne(r, []int{0, 1, 2, 3, 16, 64, 65, 0xffff, 1 << 31, -1}) }
	refused := 0
	for range 800 {
		p := good
		p.Families, p.Rows, p.Held = slices.Clone(p.Families), slices.Clone(p.Rows), slices.Clone(p.Held)
		switch row, held := &p.Rows[r.IntN(len(p.Rows))], &p.Held[r.IntN(len(p.Held))]; r.IntN(10) {
		case 0:
			row.Family = uint32(number())
		case 1:
			row.Held = uint32(number())
		case 2:
			row.Counted = uint16(number())
		case 3:
			row.Used = uint64(number())
		case 4:
			held.Holder = uint32(number())
		case 5:
			held.Ranks = uint16(number())
		case 6:
			p.Families[r.IntN(len(p.Families))].Width = number()
		case 7:
			p.Hashes = p.Hashes[:r.IntN(len(p.Hashes))]
		case 8:
			p.Accesses = p.Accesses[:r.IntN(len(p.Accesses))]
		case 9:
			p.Clock = uint64(number())
		}
		l := NewLoader(Options{})
		if l.Load(&p) != nil {
			refused++
			continue
		}
		l.Table().List(Filter{}, 0, 100)
		l.Table().Digest()
	}
	if refused < 200 || refused == 800 {
		t.Errorf("%d of 800 refused", refused)
	}
}

func pickOne[T any](r *rand.Rand, of []T) T { return of[r.IntN(len(of))] }

// loaded returns a new table with what a snapshot holds, and releases that.
func loaded(t interface{ Fatal(...any) }, s *Snapshot) *Table {
	defer s.Release()
	l := NewLoader(Options{})
	for p := range s.Pages() {
		if err := l.Load(p); err != nil {
			t.Fatal(err)
		}
	}
	if l.Table().Digest() != s.Digest() {
		t.Fatal("a snapshot is not what the table was")
	}
	return l.Table()
}
