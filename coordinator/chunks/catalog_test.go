package chunks

import (
	"slices"
	"testing"
)

// longTestHash is a chunk hash that is too long to be stored in a row.
var longTestHash = string(make([]byte, 40))

// newTableWithThreeSpaces returns a table in which server "a" holds chunks of tenant "t" in L1: for model "m" with the
// world sizes 2 and 20, and for model "n" with the world size 1.
func newTableWithThreeSpaces() *Table {
	table := New(Options{})
	holder := Holder{Instance: "a", Incarnation: 1, Tier: L1, Backend: "dram"}
	for _, k := range []Key{
		{Model: "m", Salt: "t", Rank: KVRank(2, 1), Hash: []byte("x")},
		{Model: "m", Salt: "t", Rank: KVRank(2, 0), Hash: []byte("y"), Group: 3},
		{Model: "m", Salt: "t", Rank: KVRank(20, 3), Hash: []byte("x")},
		{Model: "m", Salt: "t", Rank: KVRank(20, 18), Hash: []byte("z")},
		{Model: "n", Salt: "t", Rank: KVRank(1, 0), Hash: []byte(longTestHash)},
	} {
		family, rankIndex := k.Family()
		table.Store(holder, []Family{family}, []Run{{Ranks: 1 << rankIndex, Size: 1, Hashes: k.Hash}})
	}
	return table
}

func TestFamiliesIn_CoversAllRanksAndGroupsOfOneWorldSize(t *testing.T) {
	table := newTableWithThreeSpaces()
	for _, test := range []struct {
		model string
		world int
		hash  string
		want  bool
	}{
		{model: "m", world: 2, hash: "x", want: true},
		{model: "m", world: 2, hash: "y", want: true},
		{model: "m", world: 2, hash: "z", want: false},
		{model: "m", world: 20, hash: "x", want: true},
		{model: "m", world: 20, hash: "z", want: true},
		{model: "m", world: 20, hash: "y", want: false},
		{model: "m", world: 1, hash: "x", want: false},
		{model: "n", world: 1, hash: longTestHash, want: true},
		{model: "n", world: 1, hash: "x", want: false},
		{model: "m", world: 256 + 20, hash: "x", want: false}, // The world size must not be truncated to 8 bits.
	} {
		families := table.FamiliesIn(Namespace{Model: test.model, Salt: "t"}, test.world)
		if got := table.Has(families, []byte(test.hash)); got != test.want {
			t.Errorf("model %q, world size %d: got Has(%q) = %t, want %t",
				test.model, test.world, test.hash, got, test.want)
		}
	}
}

func TestSpaces_CountsEachWorldSizeSeparately(t *testing.T) {
	if got := newTableWithThreeSpaces().Namespaces(); got != 3 {
		t.Errorf("got %d namespaces, want 3", got)
	}
}

func TestClaims_CoversOnlyGroupZeroAndFirstBlockOfRanks(t *testing.T) {
	var got []string
	for hash := range newTableWithThreeSpaces().Claims() {
		got = append(got, string(hash))
	}
	slices.Sort(got)
	if want := []string{longTestHash, "x", "x"}; !slices.Equal(got, want) {
		t.Errorf("got claims %q, want %q", got, want)
	}
}

func TestTable_QueriesIgnoreHiddenAndDroppedServers(t *testing.T) {
	table := newTableWithThreeSpaces()
	families := table.FamiliesIn(Namespace{Model: "m", Salt: "t"}, 2)
	table.Hide("a")
	if table.Has(families, []byte("x")) {
		t.Error("got Has true for a chunk of a hidden server, want false")
	}
	table.Drop("a")
	if table.Has(families, []byte("x")) {
		t.Error("got Has true for a chunk of a dropped server, want false")
	}
	if got := len(slices.Collect(table.Claims())); got != 0 {
		t.Errorf("got %d claims after the only server was dropped, want 0", got)
	}
	if got := table.Namespaces(); got != 0 {
		t.Errorf("got %d namespaces after the only server was dropped, want 0", got)
	}
}
