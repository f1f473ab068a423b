package chunks

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"testing"
)

func TestTable_LookupAllocatesNothing(t *testing.T) {
	table := New(Options{})
	f := World(Family{Model: "m", Width: 32}, 8)[0].Family
	hashes := bytes.Repeat([]byte("0123456789abcdef"), 40)
	for _, h := range []Holder{{Instance: "b", Tier: L1}, {Instance: "a", Tier: L1}, {Instance: "a", Tier: L2}} {
		table.Store(h, []Family{f}, []Run{{Ranks: 0xff, Size: 1, Hashes: hashes}})
	}
	var found Found
	if n := testing.AllocsPerRun(100, func() { table.Lookup(f, hashes, &found) }); n != 0 {
		t.Errorf("%v allocations in a lookup", n)
	}
	if len(found.Chunks) != 20 || len(found.Chunks[0].Copies) != 3 {
		t.Errorf("%+v", found.Chunks)
	}
}

func TestTable(t *testing.T) {
	table := New(Options{})
	world := World(Family{Model: "m", Width: 2}, 2)
	if len(world) != 1 || world[0].All != 3 {
		t.Fatalf("%+v", world)
	}
	families := []Family{world[0].Family}
	a := Holder{Instance: "a", Incarnation: 1, Tier: L1, Backend: "local"}
	pool := Holder{Instance: "b", Incarnation: 1, Tier: L2, Backend: "fs", Shared: true}
	table.Store(a, families, []Run{{Ranks: 3, Size: 8, Hashes: []byte("aabbcc")}})
	table.Store(pool, families,
		[]Run{{Ranks: 3, Size: 8, Hashes: []byte("aabb")}, {Ranks: 1, Size: 8, Hashes: []byte("cc")}})
	table.Access(L1, families, []Run{{Ranks: 3, Times: 5, Hashes: []byte("bb")}})

	check := func(what string, table *Table) {
		t.Helper()
		var found Found
		table.Lookup(world[0].Family, []byte("bbxx"), &found)
		c := found.Chunks
		if len(c) != 2 || len(c[0].Copies) != 2 || *c[0].Copies[0].Holder != a || c[0].Copies[1].Ranks != 3 ||
			c[0].Accesses != [16]uint64{5, 5} || len(c[1].Copies) != 0 {
			t.Errorf("%s: lookup: %+v", what, c)
		}
		got := table.Match(world, []byte("aabbccdd"), nil)
		want := []Prefix{{Instance: "a", Chunks: 3, L1: 3}, {Backend: "fs", Chunks: 2, L2: 2}}
		if !reflect.DeepEqual(got, want) {
			t.Errorf("%s: match: %+v, want %+v", what, got, want)
		}
		if n := table.Keys(); n != 6 {
			t.Errorf("%s: %d keys", what, n)
		}
	}
	check("first", table)

	snapshot := table.Snapshot()
	table.Drop("a")
	check("loaded", loaded(t, snapshot))
	if n := table.Keys(); n != 5 {
		t.Errorf("%d keys after a drop", n)
	}
}

// TestTable_HotChunks has chunks that thousands of servers hold, as all do with a common prompt.
func TestTable_HotChunks(t *testing.T) {
	table := New(Options{})
	world := World(Family{Model: "m", Width: 2}, 2)
	families := []Family{world[0].Family}
	const servers = 3000
	for i := range servers {
		table.Store(Holder{Instance: fmt.Sprintf("%05d", i), Tier: L1}, families,
			[]Run{{Ranks: 3, Hashes: []byte("aabbccdd")[:2+2*(i%4)]}})
	}
	var found Found
	table.Lookup(families[0], []byte("aabbccddee"), &found)
	for i, want := range []int{servers, servers * 3 / 4, servers / 2, servers / 4, 0} {
		c := found.Chunks[i].Copies
		if len(c) != want || !slices.IsSortedFunc(c, Copy.compare) {
			t.Errorf("chunk %d: %d copies, want %d, sorted", i, len(c), want)
		}
	}
	p := table.Match(world, []byte("aabbccddee"), nil)
	if len(p) != servers || p[0] != (Prefix{Instance: "00003", Chunks: 4, L1: 4}) ||
		p[servers-1] != (Prefix{Instance: "02996", Chunks: 1, L1: 1}) {
		t.Errorf("%d prefixes, %+v to %+v", len(p), p[0], p[len(p)-1])
	}
}
