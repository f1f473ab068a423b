package mpfsm

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
)

func TestLost_RemovesOnlyTheNamedPlacements(t *testing.T) {
	r := newReplica()
	apply := func(entry []byte) {
		t.Helper()
		if err, bad := r.apply(entry).(error); bad {
			t.Fatal(err)
		}
	}

	// Server a stores both ranks of the chunks "0a" and "1b" on its own disk (fs) and in a shared pool (s3).
	disk := chunks.Holder{Instance: "a", Tier: chunks.L2, Backend: "fs"}
	pool := chunks.Holder{Instance: "a", Tier: chunks.L2, Backend: "s3", Shared: true}
	family := chunks.Family{Model: "m", Salt: "t", Group: 3, Width: 2}
	family.Ranks, _ = chunks.SplitRank(chunks.KVRank(2, 0))
	for i, holder := range []chunks.Holder{disk, pool} {
		apply(oldEvents(0, []directory.Batch{{
			Holder: holder, Seq: int64(i + 1), Type: directory.Store, Families: []chunks.Family{family},
			Runs: []chunks.Run{{Ranks: 0b11, Size: 1, Hashes: []byte("0a1b")}},
		}}))
	}
	// wantPlacements checks all placements in the index. Each is written as "chunk/rank on backend".
	wantPlacements := func(want ...string) {
		t.Helper()
		var got []string
		_, keys := r.plane.Directory.Chunks().List(chunks.Filter{}, 0, 10)
		for _, key := range keys {
			rank := key.Rank >> 16 & 0xff // the worker's rank, within the packed kv_rank
			for _, placement := range key.Placements {
				got = append(got, fmt.Sprintf("%s/%d on %s", key.Hash, rank, placement.Backend))
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("got placements %q\nwant %q", got, want)
		}
	}

	// The disk has lost rank 1 of chunk "0a".
	lost := chunks.Key{Hash: []byte("0a"), Model: "m", Salt: "t", Group: 3, Rank: chunks.JoinRank(family.Ranks, 1)}
	for range 2 { // The entry is idempotent.
		apply(EncodeLost(disk, []chunks.Key{lost}))
		wantPlacements("0a/0 on fs", "0a/0 on s3", "0a/1 on s3", "1b/0 on fs", "1b/0 on s3", "1b/1 on fs", "1b/1 on s3")
	}
	if l := r.plane.Directory.IncompletePools(); len(l) != 2 || l[1].Instance != "a" || l[1].Certain {
		t.Errorf("got losses %+v, want an uncertain loss that schedules a repair of the pool", l)
	}

	// A loss in a shared pool can be reported for any server, not only for the one that stored the key.
	poolOfB := pool
	poolOfB.Instance = "b"
	apply(EncodeLost(poolOfB, []chunks.Key{lost}))
	wantPlacements("0a/0 on fs", "0a/0 on s3", "1b/0 on fs", "1b/0 on s3", "1b/1 on fs", "1b/1 on s3")
}

func TestLost_MaxLostKeysFitIntoOneEntry(t *testing.T) {
	keys := make([]chunks.Key, MaxLost)
	for i := range keys {
		keys[i] = chunks.Key{Hash: bytes.Repeat([]byte{byte(i)}, chunks.MaxHash), Rank: chunks.KVRank(1, 0)}
	}
	if n := len(EncodeLost(chunks.Holder{}, keys)); n > fsm.MaxEntry {
		t.Errorf("got an entry of %d bytes, want at most %d", n, fsm.MaxEntry)
	}
}
