package coordinator

import (
	"bytes"
	"fmt"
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
	private, pool := chunks.Holder{Instance: "a", Tier: chunks.L2, Backend: "fs"},
		chunks.Holder{Instance: "a", Tier: chunks.L2, Backend: "s3", Shared: true}
	family := chunks.Family{Model: "m", Salt: "t", Group: 3, Width: 2}
	family.Ranks, _ = chunks.SplitRank(2<<24 | 2<<8)
	for i, h := range []chunks.Holder{private, pool} {
		apply(EncodeEvents(0,
			[]directory.Batch{{Holder: h, Seq: int64(i + 1), Type: directory.Store, Families: []chunks.Family{family},
				Runs: []chunks.Run{{Ranks: 3, Size: 1, Hashes: []byte("0a1b")}}}}))
	}
	held := func() (s string) {
		_, all := r.plane.Directory.Chunks().List(chunks.Filter{}, 0, 10)
		for _, e := range all {
			for _, p := range e.Placements {
				s += fmt.Sprintf("%s/%d on %s, ", e.Hash, e.Rank>>16&0xff, p.Backend)
			}
		}
		return s
	}
	key := chunks.Key{Hash: []byte("0a"), Model: "m", Salt: "t", Group: 3, Rank: chunks.JoinRank(family.Ranks, 1)}
	for range 2 { // The entry is idempotent.
		apply(EncodeLost(private, []chunks.Key{key}))
		got, want := held(), "0a/0 on fs, 0a/0 on s3, 0a/1 on s3, 1b/0 on fs, 1b/0 on s3, 1b/1 on fs, 1b/1 on s3, "
		if got != want {
			t.Errorf("got placements %s\nwant %s", got, want)
		}
	}
	if l := r.plane.Directory.IncompletePools(); len(l) != 2 || l[1].Instance != "a" || l[1].Certain {
		t.Errorf("got losses %+v, want an uncertain loss that schedules a repair of the pool", l)
	}
	other := pool
	other.Instance = "b"
	apply(EncodeLost(other, []chunks.Key{key}))
	if got, want := held(), "0a/0 on fs, 0a/0 on s3, 1b/0 on fs, 1b/0 on s3, 1b/1 on fs, 1b/1 on s3, "; got != want {
		t.Errorf("got placements %s\nwant %s", got, want)
	}
}

func TestLost_MaxLostKeysFitIntoOneEntry(t *testing.T) {
	keys := make([]chunks.Key, MaxLost)
	for i := range keys {
		keys[i] = chunks.Key{Hash: bytes.Repeat([]byte{byte(i)}, chunks.MaxHash), Rank: 1<<24 | 1<<8}
	}
	if n := len(EncodeLost(chunks.Holder{}, keys)); n > fsm.MaxEntry {
		t.Errorf("got an entry of %d bytes, want at most %d", n, fsm.MaxEntry)
	}
}
