package directory

import (
	"encoding/binary"
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// privatePool is the pool into which inL2 moves a batch of the server "i1".
var privatePool = Pool{Instance: "i1", Backend: "fs"}

// expectIncompletePools checks the incomplete pools, each described as "server/backend certain=BOOL batches=N".
func expectIncompletePools(t *testing.T, when string, d *Directory, want ...string) {
	t.Helper()
	var got []string
	for _, p := range d.IncompletePools() {
		got = append(got, fmt.Sprintf("%s/%s certain=%t batches=%d", p.Instance, p.Backend, p.Certain, p.Batches))
	}
	expectEqual(t, "incomplete pools "+when, got, want)
}

func TestIncompletePools_RecordCertainAndPossibleLosses(t *testing.T) {
	d := &Directory{}
	d.Apply(process(1).batch(1))
	expectIncompletePools(t, "after an L1 batch", d)

	// A new pool may hold keys that were never reported. Such a possible loss is dropped if it cannot be repaired.
	d.Apply(process(1).batch(2, inL2))
	expectIncompletePools(t, "after the first L2 batch", d, "i1/fs certain=false batches=0")
	d.Repair(&Repair{Pool: privatePool, Step: Unlistable})
	expectIncompletePools(t, "after a possible loss is unlistable", d)

	// A certain loss stays.
	d.Apply(process(1).batch(5))
	expectIncompletePools(t, "after a gap", d, "i1/fs certain=true batches=2")
	d.Repair(&Repair{Pool: privatePool, Step: Unlistable})
	expectIncompletePools(t, "after a certain loss is unlistable", d, "i1/fs certain=true batches=2")

	d.Apply(process(2).batch(1))
	expectEqual(t, "Unlistable after a restart", d.IncompletePools()[0].Unlistable, false)
	expectEqual(t, "L1 gap after a restart", d.Streams()[0].Gap, false)

	d.Apply(process(2).batch(3, inL2, func(b *Batch) { b.Shared = true }))
	expectIncompletePools(t, "after a gap that precedes a new shared pool", d,
		"/fs certain=true batches=1", "i1/fs certain=true batches=3")

	d.Apply(process(2).batch(5, inL2, withBackend(p2pBackend)))
	expectIncompletePools(t, "after a gap and a batch of the P2P adapter", d,
		"/fs certain=true batches=2", "i1/fs certain=true batches=4")
	expectEqual(t, "adapters without the P2P adapter", d.Adapters("i1"), []string{"fs"})

	d.Deregister("i1", anyRegistration, timeZero)
	d.Expire(nil, nil, deregisteredRetention)
	expectIncompletePools(t, "after the server's stream is removed", d, "/fs certain=true batches=2")
}

// repairStep returns a step of repair 1 of privatePool in term 5, for the chunks with the given one-byte hashes.
func repairStep(step RepairStep, hashes ...byte) *Repair {
	return &Repair{
		Term:     5,
		Number:   1,
		Pool:     privatePool,
		Step:     step,
		Bits:     FilterBits(0),
		Families: process(1).batch(1).Families,
		Runs:     []chunks.Run{{Ranks: 1, Size: 10, Hashes: hashes}},
	}
}

func TestRepair_SkipsChunksThatEventsChangeDuringTheListing(t *testing.T) {
	d := &Directory{}
	d.Apply(process(1).batch(1, inL2))
	d.Apply(process(1).batch(2, inL2))
	expectEqual(t, "Add before Begin", d.Repair(repairStep(Add, 7)), RepairResult{})
	expectEqual(t, "Begin", d.Repair(repairStep(Begin)), RepairResult{Active: true})

	d.Apply(process(1).batch(3, inL2))
	d.Apply(process(1).batch(4, inL2, deletes(2)))
	d.Apply(process(1).batch(5, inL2, fromServer("i2"))) // The pool of i2 may be the same bucket.

	// Events have changed the chunks 2 and 3, so the repair spares them. It adds only 6, because 1 is indexed and 5 is
	// in the other pool. It removes only 1, because 9 is not indexed.
	oneCorrectedOneSpared := RepairResult{Active: true, Corrected: 1, Spared: 1, Changed: 2}
	expectEqual(t, "Add", d.Repair(repairStep(Add, 1, 2, 5, 6)), oneCorrectedOneSpared)
	expectEqual(t, "Remove", d.Repair(repairStep(Remove, 1, 3, 9)), oneCorrectedOneSpared)
	expectEqual(t, "placements after the corrections", placements(d), "3 l2 i1, 5 l2 i2, 6 l2 i1")

	fromOldLeader := repairStep(Begin)
	fromOldLeader.Term = 4
	expectEqual(t, "Begin from an earlier term", d.Repair(fromOldLeader), RepairResult{})

	d.Apply(process(1).batch(7)) // Batches 5 and 6 of i1 are lost during the repair.
	d.Repair(repairStep(Complete))
	expectIncompletePools(t, "after a repair that began before the last loss", d,
		"i1/fs certain=true batches=2", "i2/fs certain=true batches=0")
	expectEqual(t, "Remove after Complete", d.Repair(repairStep(Remove, 3)), RepairResult{})

	for _, step := range []RepairStep{Begin, Complete} {
		secondRepair := repairStep(step)
		secondRepair.Number = 2
		d.Repair(secondRepair)
	}
	expectIncompletePools(t, "after the second repair", d, "i2/fs certain=true batches=0")
	expectEqual(t, "repair state", d.RepairState(), RepairState{
		Losses:  d.repairs.Losses,
		Repairs: 2,
		Added:   1,
		Removed: 1,
		Listing: Listing{Term: 5, Number: 2, Pool: privatePool, Seen: d.repairs.Losses, Changed: -1},
	})
}

// The filter has room for a change of every indexed chunk, however often each chunk changes.
func TestRepair_EndsOnlyWhenTooManyDistinctChunksChange(t *testing.T) {
	for _, indexedChunks := range []int64{100_000, 400_000} {
		d := &Directory{}
		d.Apply(process(1).batch(1, inL2))
		d.Repair(&Repair{Term: 1, Number: 1, Pool: privatePool, Step: Begin, Bits: FilterBits(indexedChunks)})
		remove := repairStep(Remove, 1)
		remove.Term = 1

		seq := int64(1)
		deleteRange := func(from, to int64) {
			var hashes []byte
			for i := from; i < to; i++ {
				hashes = binary.BigEndian.AppendUint64(hashes, uint64(i))
			}
			seq++
			b := process(1).batch(seq, inL2, deletes(hashes...))
			b.Families[0].Width = 8
			d.Apply(b)
		}

		for range 5 {
			deleteRange(0, indexedChunks)
		}
		got := d.Repair(remove)
		if !got.Active || got.Corrected != 1 || got.Changed > indexedChunks || got.Changed < indexedChunks*99/100 {
			t.Errorf("after %d chunks changed: got %+v, want an active repair with 1 correction and at least 99%% "+
				"of the changes counted", indexedChunks, got)
		}
		deleteRange(indexedChunks, 4*indexedChunks)
		if got := d.Repair(remove); got.Active {
			t.Errorf("after %d chunks changed: got %+v, want an ended repair", 4*indexedChunks, got)
		}
	}
}
