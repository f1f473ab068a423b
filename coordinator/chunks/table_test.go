package chunks

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
)

func TestLookup_DoesNotAllocate(t *testing.T) {
	const numChunks = 20
	table := New(Options{})
	family := SingleNodeLayout(Family{Model: "m", Width: 32}, 8)[0].Family
	hashes := bytes.Repeat([]byte("0123456789abcdef"), 2*numChunks)
	for _, h := range []Holder{{Instance: "b", Tier: L1}, {Instance: "a", Tier: L1}, {Instance: "a", Tier: L2}} {
		table.Store(h, []Family{family}, []Run{{Ranks: 0xff, Size: 1, Hashes: hashes}})
	}
	var found Found
	if got := testing.AllocsPerRun(100, func() { table.Lookup(family, hashes, &found) }); got != 0 {
		t.Errorf("got %v allocations per lookup, want 0", got)
	}
	if len(found.Chunks) != numChunks || len(found.Chunks[0].Copies) != 3 {
		t.Errorf("got lookup result %+v, want %d chunks with 3 copies each", found.Chunks, numChunks)
	}
}

func TestTable_SnapshotKeepsQueryResultsFromBeforeDrop(t *testing.T) {
	const rankZero, bothRanks = 0b01, 0b11
	table := New(Options{})
	layout := SingleNodeLayout(Family{Model: "m", Width: 2}, 2)
	if len(layout) != 1 || layout[0].All != bothRanks {
		t.Fatalf("got layout %+v, want one family with two ranks", layout)
	}
	families := []Family{layout[0].Family}
	server := Holder{Instance: "a", Incarnation: 1, Tier: L1, Backend: "local"}
	pool := Holder{Instance: "b", Incarnation: 1, Tier: L2, Backend: "fs", Shared: true}
	table.Store(server, families, []Run{{Ranks: bothRanks, Size: 8, Hashes: []byte("aabbcc")}})
	table.Store(pool, families, []Run{
		{Ranks: bothRanks, Size: 8, Hashes: []byte("aabb")},
		{Ranks: rankZero, Size: 8, Hashes: []byte("cc")},
	})
	table.Access(L1, families, []Run{{Ranks: bothRanks, Times: 5, Hashes: []byte("bb")}})

	checkQueries := func(name string, table *Table) {
		t.Helper()
		var found Found
		table.Lookup(families[0], []byte("bbxx"), &found)
		wantFound := Found{Chunks: []Chunk{
			{
				Copies: []Copy{
					{Holder: &server, Size: 8, Ranks: bothRanks},
					{Holder: &pool, Size: 8, Ranks: bothRanks},
				},
				Accesses: [ranksPerFamily]uint64{5, 5},
			},
			{}, // The chunk "xx" is not stored.
		}}
		if got, want := formatFound(found), formatFound(wantFound); !slices.Equal(got, want) {
			t.Errorf("%s: got lookup result %q, want %q", name, got, want)
		}
		wantPrefixes := []Prefix{{Instance: "a", Chunks: 3, L1: 3}, {Backend: "fs", Chunks: 2, L2: 2}}
		if got := table.Match(layout, []byte("aabbccdd"), nil); !slices.Equal(got, wantPrefixes) {
			t.Errorf("%s: got prefixes %+v, want %+v", name, got, wantPrefixes)
		}
		if got := table.Keys(); got != 6 {
			t.Errorf("%s: got %d keys, want 6", name, got)
		}
	}
	checkQueries("original table", table)

	snapshot := table.Snapshot()
	table.Drop("a")
	checkQueries("restored table", restore(t, snapshot))
	if got := table.Keys(); got != 5 {
		t.Errorf("got %d keys after the drop, want the pool's 5", got)
	}
}

// Every server of a fleet holds the chunks of a common system prompt.
func TestTable_QueriesReturnThousandsOfHoldersInOrder(t *testing.T) {
	const numServers, width = 3000, 2
	table := New(Options{})
	layout := SingleNodeLayout(Family{Model: "m", Width: width}, 2)
	families := []Family{layout[0].Family}
	prompt := []byte("aabbccddee")
	for i := range numServers {
		numChunks := 1 + i%4
		holder := Holder{Instance: fmt.Sprintf("%05d", i), Tier: L1}
		table.Store(holder, families, []Run{{Ranks: 0b11, Hashes: prompt[:numChunks*width]}})
	}

	var found Found
	table.Lookup(families[0], prompt, &found)
	for i, want := range []int{numServers, numServers * 3 / 4, numServers / 2, numServers / 4, 0} {
		copies := found.Chunks[i].Copies
		if len(copies) != want {
			t.Errorf("chunk %d: got %d copies, want %d", i, len(copies), want)
		}
		if !slices.IsSortedFunc(copies, Copy.compare) {
			t.Errorf("chunk %d: got unsorted copies, want them sorted by holder", i)
		}
	}

	prefixes := table.Match(layout, prompt, nil)
	if len(prefixes) != numServers {
		t.Fatalf("got %d prefixes, want %d", len(prefixes), numServers)
	}
	if got, want := prefixes[0], (Prefix{Instance: "00003", Chunks: 4, L1: 4}); got != want {
		t.Errorf("got first prefix %+v, want %+v", got, want)
	}
	if got, want := prefixes[numServers-1], (Prefix{Instance: "02996", Chunks: 1, L1: 1}); got != want {
		t.Errorf("got last prefix %+v, want %+v", got, want)
	}
}
