package chunks

import "testing"

// TestWeight_WhatIsGone: a replica that writes a snapshot keeps what is gone for longer than others. A lease weighs the
// same there.
func TestWeight_WhatIsGone(t *testing.T) {
	var weights []int64
	for _, writes := range []bool{true, false} {
		table := New(Options{})
		store := func(server, tenant string, group, size int64) {
			f := Family{Model: "m", Salt: tenant, Group: group, Ranks: KVRank(1, 0), Width: 2}
			table.Store(Holder{Instance: server, Tier: L1}, []Family{f},
				[]Run{{Ranks: 1, Size: size, Hashes: []byte("aabb")}})
		}
		store("1", "a", 0, 100)
		store("1", "b", 1, 1000)
		store("2", "a", 1, 1000)
		if writes {
			defer table.Snapshot().Release()
		}
		table.Drop("2")
		for range 4 {
			table.Sweep(256)
		}
		weights = append(weights, table.Weight(Key{Hash: []byte("cc"), Model: "m", Salt: "a", Rank: KVRank(1, 0)}))
		if table.Drop("1"); table.HasModel("m") {
			t.Error("a model is known of which there is nothing")
		}
	}
	if weights[0] != weights[1] || weights[0] != 100 {
		t.Errorf("a chunk weighs %d bytes during a snapshot, and %d bytes else, want 100", weights[0], weights[1])
	}
}
