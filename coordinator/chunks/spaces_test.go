package chunks

import (
	"slices"
	"testing"
)

func TestTable_Spaces(t *testing.T) {
	table := New(Options{})
	l1 := Holder{Instance: "a", Incarnation: 1, Tier: L1, Backend: "dram"}
	long := make([]byte, 40)
	store := func(model string, world, rank int, group int64, hash []byte) {
		first, place := SplitRank(KVRank(world, rank))
		table.Store(l1, []Family{{Model: model, Salt: "t", Group: group, Ranks: first, Width: len(hash)}},
			[]Run{{Ranks: 1 << place, Size: 1, Hashes: hash}})
	}
	store("m", 2, 1, 0, []byte("x"))
	store("m", 2, 0, 3, []byte("y"))
	store("m", 20, 3, 0, []byte("x"))
	store("m", 20, 18, 0, []byte("z"))
	store("n", 1, 0, 0, long)
	for _, tt := range []struct {
		model string
		world int
		hash  string
		want  bool
	}{
		{"m", 2, "x", true}, {"m", 2, "y", true}, {"m", 2, "z", false}, {"m", 20, "x", true}, {"m", 20, "z", true},
		{"m", 20, "y", false},
		{"m", 1, "x", false}, {"n", 1, string(long), true}, {"n", 1, "x", false}, {"m", 276, "x", false},
	} {
		got := table.Has(table.FamiliesIn(Space{Model: tt.model, Salt: "t"}, tt.world), []byte(tt.hash))
		if got != tt.want {
			t.Errorf("%+v: %v", tt, got)
		}
	}
	if n := table.Spaces(); n != 3 {
		t.Errorf("%d spaces, want 3", n)
	}
	var claims []string
	for hash := range table.Claims() {
		claims = append(claims, string(hash))
	}
	slices.Sort(claims)
	if !slices.Equal(claims, []string{string(long), "x", "x"}) {
		t.Errorf("claims %q", claims)
	}
	families := table.FamiliesIn(Space{Model: "m", Salt: "t"}, 2)
	table.Hide("a")
	if table.Has(families, []byte("x")) {
		t.Error("a hidden server counts")
	}
	table.Drop("a")
	if table.Has(families, []byte("x")) || len(slices.Collect(table.Claims())) != 0 || table.Spaces() != 0 {
		t.Error("a dropped server counts")
	}
}
