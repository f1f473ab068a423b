package chunks

import (
	"fmt"
	"testing"
)

// TestOldest_Tenants: each tenant's keys come in order and only once, however many others there
// are, and none when they are not wanted any more.
func TestOldest_Tenants(t *testing.T) {
	table, sizes := New(Options{}), map[string]int{"large": 60_000, "small": 10, "other": 30_000, "enough": 50_000}
	for salt, n := range sizes {
		f := []Family{{Model: "m", Salt: salt, Ranks: KVRank(1, 0), Width: 8}}
		for i := range n {
			table.Store(Holder{Instance: "a", Tier: L2, Backend: "fs"}, f,
				[]Run{{Ranks: 1, Size: 1, Hashes: fmt.Appendf(nil, "%08d", i)}})
		}
	}
	sizes["enough"] = 5
	salts, next := map[string]bool{"large": true, "small": true, "enough": true, "nobody": true}, map[string]int{}
	for e := range table.Oldest(salts, func() bool { return true }) {
		if string(e.Hash) != fmt.Sprintf("%08d", next[e.Salt]) {
			t.Fatalf("%s comes after %d keys of %q", e.Hash, next[e.Salt], e.Salt)
		}
		if next[e.Salt]++; next[e.Salt] == 5 && e.Salt == "enough" {
			delete(salts, e.Salt)
		}
	}
	if len(next) != 3 || next["large"] != sizes["large"] || next["small"] != sizes["small"] || next["enough"] != 5 {
		t.Errorf("%v", next)
	}
	asked := 0
	for range table.Oldest(map[string]bool{"large": true}, func() bool { asked++; return asked < 3 }) {
		t.Fatal("it goes on")
	}
}
