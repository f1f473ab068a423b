package chunks

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"
)

// The running totals behind StorageUsage and BytesByTenant must agree with Usage, which adds up the holders' families.
func TestUsage_RunningTotalsMatchTheSums(t *testing.T) {
	table, random := New(Options{}), rand.New(rand.NewPCG(1, 2))
	for step := range 2000 {
		h := Holder{Instance: fmt.Sprint(random.IntN(3)), Incarnation: 1, Tier: pickOne(random, []Tier{L1, L2})}
		h.Shared = h.Tier == L2 && random.IntN(2) == 0
		families := []Family{{Model: "m", Salt: fmt.Sprint(random.IntN(4)), Ranks: KVRank(2, 0), Width: 1}}
		runs := []Run{{Ranks: uint16(1 + random.IntN(3)), Size: random.Int64N(3), Hashes: []byte{byte(random.IntN(4))}}}
		switch op := random.IntN(20); {
		case op < 10:
			table.Store(h, families, runs)
		case op < 17:
			table.Delete(h, families, runs)
		case op < 18:
			table.Hide(h.Instance)
		case op < 19:
			table.Show(h.Instance)
		case random.IntN(2) == 0:
			table.Drop(h.Instance)
		default:
			table.Forget(h.Instance)
		}
		table.Sweep(8)

		wantStorage, gotStorage := map[Holder]totals{}, map[Holder]totals{}
		wantTenants := map[Tier]map[string]int64{L1: {}, L2: {}}
		for _, u := range table.Usage() {
			sum := wantStorage[u.Holder]
			wantStorage[u.Holder] = totals{keys: sum.keys + u.Keys, bytes: sum.bytes + u.Bytes}
			wantTenants[u.Tier][u.Salt] += u.Bytes
		}
		for _, u := range table.StorageUsage() {
			gotStorage[u.Holder] = totals{keys: u.Keys, bytes: u.Bytes}
		}
		if !maps.Equal(gotStorage, wantStorage) {
			t.Fatalf("step %d: got %v by storage, want %v", step, gotStorage, wantStorage)
		}
		for tier, want := range wantTenants {
			if got := table.BytesByTenant(tier); !maps.Equal(got, want) {
				t.Fatalf("step %d: got %v by tenant in %v, want %v", step, got, tier, want)
			}
		}
	}
}
