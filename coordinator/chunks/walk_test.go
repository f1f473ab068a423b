package chunks

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
)

func TestWalk_VisitsAllKeysOfOnePoolAndNoOthers(t *testing.T) {
	table := New(Options{})
	shortHashes := Family{Model: "m", Ranks: KVRank(2, 0), Width: 4}
	longHashes := Family{Model: "m", Salt: "s", Group: 3, Ranks: KVRank(1, 0), Width: 40}
	poolReportedBy := func(instance string) Holder {
		return Holder{Instance: instance, Incarnation: 1, Tier: L2, Backend: "s3", Shared: true}
	}
	format := func(k Key) string { return fmt.Sprintf("%x %s %d %d", k.Hash, k.Salt, k.Rank, k.Group) }

	var want []string
	storeInPool := func(reporter string, f Family, numRanks int, hash []byte) {
		table.Store(poolReportedBy(reporter), []Family{f}, []Run{{Ranks: 1<<numRanks - 1, Size: 1, Hashes: hash}})
		for rank := range numRanks {
			want = append(want, format(f.Key(hash, JoinRank(f.Ranks, rank))))
		}
	}
	for i := range 3000 { // enough for several batches of the scan
		storeInPool("a", shortHashes, 2, fmt.Appendf(nil, "%04d", i))
	}
	storeInPool("b", longHashes, 1, bytes.Repeat([]byte("x"), 40))

	for hash, similarStorage := range map[string]Holder{
		"mine": {Instance: "a", Incarnation: 1, Tier: L2, Backend: "s3"},
		"disk": {Instance: "a", Incarnation: 1, Tier: L2, Backend: "fs", Shared: true},
		"dram": {Instance: "a", Incarnation: 1, Tier: L1, Backend: "s3"},
	} {
		table.Store(similarStorage, []Family{shortHashes}, []Run{{Ranks: 1, Size: 1, Hashes: []byte(hash)}})
	}

	var got []string
	table.Walk(poolReportedBy("c"), func(k Key) { got = append(got, format(k)) })
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("got %d keys, want the pool's %d keys; got %.300s", len(got), len(want), fmt.Sprint(got))
	}
}
