package liveness

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
)

// maxStallDelay is how long a server may count as alive after its last cache event. The leader notices the event only
// at its next check.
const maxStallDelay = maxExpiryDelay + check

// report commits a batch in which a server stores one chunk in L1. It is the same chunk for all servers.
func (f *fleet) report(id string, seq int64) {
	f.commit(mpfsm.EncodeReportsAt(&directory.Directory{}, time.Now(), []directory.Batch{{
		Instance: id, Incarnation: 1, Tier: chunks.L1, Backend: "dram", Seq: seq,
		Type:     directory.Store,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}},
		Runs:     []chunks.Run{{Ranks: 1, Size: 1, Hashes: []byte("hash-001")}},
	}}))
}

// wantHolders checks how many servers hold that chunk, according to each replica.
func (f *fleet) wantHolders(when string, want int) {
	f.t.Helper()
	for i, n := range f.nodes {
		got := 0
		if _, keys := n.directory.Chunks().List(chunks.Filter{}, 0, 10); len(keys) > 0 {
			got = len(keys[0].Placements)
		}
		if got != want {
			f.t.Errorf("%s: replica %d knows %d holders, want %d", when, i, got, want)
		}
	}
}

func TestTracker_UnregisteredServerIsHiddenWhileItsEventsStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		f.report("silent", 1)
		// One server keeps reporting: 12 times within the timeout, and 12 times while the other one times out.
		for seq := range int64(12) {
			f.report("active", seq+1)
			f.wantHolders("within the timeout", 2)
			time.Sleep(timeout / 12)
		}
		for seq := range int64(12) {
			f.report("active", seq+13)
			time.Sleep(maxStallDelay / 12)
		}
		f.wantHolders("one is silent", 1)
		f.report("silent", 2)
		f.wantHolders("it reports again", 2)
		time.Sleep(maxStallDelay)
		f.wantHolders("both are silent", 0)

		// After two hours, both servers have been forgotten. One that returns starts with a gap.
		before := f.logLength()
		time.Sleep(2 * time.Hour)
		if n := f.logLength() - before; n != 2 && n != 1 {
			t.Errorf("got %d more log entries, want one or two that forget the servers", n)
		}
		f.report("active", 25)
		f.wantHolders("one has returned", 1)
		if s := f.nodes[1].directory.Streams(); len(s) != 1 || !s[0].Gap {
			t.Errorf("got the streams %+v, want one with a gap", s)
		}
	})
}

func TestTracker_CacheEventsCountAsHeartbeats(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		f.elect(f.nodes[0])
		f.register("a")
		for seq := range int64(20) {
			f.report("a", seq+1)
			time.Sleep(timeout / 2)
		}
		f.wantServers("while it reports events", "a")
		time.Sleep(maxStallDelay)
		f.wantServers("after that")
	})
}
