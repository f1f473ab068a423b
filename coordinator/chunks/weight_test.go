package chunks

import "testing"

// A replica with an open snapshot cannot sweep, so it keeps the IDs of dropped families longer than other replicas do.
// Those families must affect neither the bytes that a lease is charged nor the set of known models.
func TestWeight_IgnoresDroppedFamiliesThatAreNotSwept(t *testing.T) {
	for _, hasOpenSnapshot := range []bool{true, false} {
		table := New(Options{})
		store := func(server, tenant string, group, size int64) {
			families := []Family{{Model: "m", Salt: tenant, Group: group, Ranks: KVRank(1, 0), Width: 2}}
			runs := []Run{{Ranks: 1, Size: size, Hashes: []byte("aabb")}}
			table.Store(Holder{Instance: server, Tier: L1}, families, runs)
		}
		store("server-1", "tenant-a", 0, 100)
		store("server-1", "tenant-b", 1, 1000)
		store("server-2", "tenant-a", 1, 1000)
		if hasOpenSnapshot {
			defer table.Snapshot().Release()
		}
		table.Drop("server-2") // Now tenant-a has chunks only in object group 0.
		table.Sweep(allRows)

		unstored := Key{Hash: []byte("cc"), Model: "m", Salt: "tenant-a", Rank: KVRank(1, 0)}
		if got := table.Weight(unstored); got != 100 {
			t.Errorf("open snapshot %t: got weight %d, want 100, the average of group 0", hasOpenSnapshot, got)
		}
		table.Drop("server-1")
		if table.HasModel("m") {
			t.Errorf("open snapshot %t: got HasModel true after all servers were dropped, want false", hasOpenSnapshot)
		}
	}
}
