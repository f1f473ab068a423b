package chunks

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
)

// TestWalk: a pool is seen whole, and without those that are like it.
func TestWalk(t *testing.T) {
	table := New(Options{})
	short, long := Family{Model: "m", Ranks: KVRank(2, 0), Width: 4},
		Family{Model: "m", Salt: "s", Group: 3, Ranks: KVRank(1, 0), Width: 40}
	holder := func(instance, backend string, shared bool) Holder {
		return Holder{Instance: instance, Incarnation: 1, Tier: L2, Backend: backend, Shared: shared}
	}
	var want []string
	store := func(h Holder, f Family, ranks uint16, hash []byte, wanted int) {
		table.Store(h, []Family{f}, []Run{{Ranks: ranks, Size: 1, Hashes: hash}})
		for rank := range wanted {
			want = append(want, fmt.Sprintf("%x %s %d %d", hash, f.Salt, JoinRank(f.Ranks, rank), f.Group))
		}
	}
	for i := range 3000 {
		store(holder("a", "s3", true), short, 3, fmt.Appendf(nil, "%04d", i), 2)
	}
	store(holder("b", "s3", true), long, 1, bytes.Repeat([]byte("x"), 40), 1)
	store(holder("a", "s3", false), short, 1, []byte("mine"), 0)
	store(holder("a", "fs", true), short, 1, []byte("disk"), 0)
	store(Holder{Instance: "a", Incarnation: 1, Tier: L1, Backend: "s3"}, short, 1, []byte("dram"), 0)
	var got []string
	table.Walk(holder("c", "s3", true), func(k Key) {
		got = append(got, fmt.Sprintf("%x %s %d %d", k.Hash, k.Salt, k.Rank, k.Group))
	})
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("%d keys, want %d: %.300q", len(got), len(want), got)
	}
}

// TestUsed: stores and accesses in L2 make a chunk younger, and nothing else does.
func TestUsed(t *testing.T) {
	table, f := New(Options{}), []Family{{Model: "m", Ranks: KVRank(1, 0), Width: 2}}
	run := []Run{{Ranks: 1, Size: 1, Times: 1, Hashes: []byte("0a")}}
	key := Key{Hash: []byte("0a"), Model: "m", Rank: KVRank(1, 0)}
	for i, step := range []struct {
		do   func()
		want uint64
	}{
		{func() {}, 0},
		{func() { table.Store(Holder{Instance: "a", Tier: L2}, f, run) }, 1},
		{func() { table.Store(Holder{Instance: "a", Tier: L1}, f, run) }, 1},
		{func() { table.Access(L2, f, run) }, 2},
		{func() { table.Delete(Holder{Instance: "a", Tier: L2}, f, run) }, 2},
		{func() { table.Store(Holder{Instance: "a", Tier: L2}, f, run) }, 3},
	} {
		if step.do(); table.Used(key) != step.want || table.Clock() != step.want {
			t.Errorf("step %d: used at %d, clock %d, want %d", i, table.Used(key), table.Clock(), step.want)
		}
	}
}
