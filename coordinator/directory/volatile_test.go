package directory

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// inVolatileL2 moves the batch to a volatile adapter. Its name is arbitrary, because only the flag counts.
func inVolatileL2(b *Batch) {
	b.Tier = chunks.L2
	b.Backend = "ram"
	b.Volatile = true
}

func inSharedPool(b *Batch) { b.Shared = true }

// The registration IDs in these tests.
const firstRegistration, secondRegistration = 7, 8

func TestVolatile_PlacementsEndWithTheProcess(t *testing.T) {
	for name, end := range map[string]func(d *Directory){
		"restart":        func(d *Directory) { d.ApplyOrdered(process(2).batch(1, declaresCapacity(1, 1)), timeZero) },
		"deregistration": func(d *Directory) { d.Deregister("i1", anyRegistration, 1) },
		"store after the deregistration": func(d *Directory) {
			d.Deregister("i1", anyRegistration, 1)
			d.ApplyOrdered(process(1).batch(4, inVolatileL2), timeZero)
		},
		"an hour after the expiry": func(d *Directory) {
			d.Expire([]uint64{firstRegistration}, nil, 1)
			d.Expire(nil, nil, 1+hour)
		},
		"adoption": func(d *Directory) {
			stream, _ := d.StreamState("i1")
			d.Adopt(&Adoption{Stream: stream.StreamRef, Incarnation: 2, Next: StreamPosition{Seq: 5}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := &Directory{}
			d.Register(newRegistration("i1", firstRegistration), noChunkSize)
			d.ApplyOrdered(process(1).batch(1, inVolatileL2), timeZero)
			d.ApplyOrdered(process(1).batch(2, inVolatileL2, inSharedPool), timeZero)
			d.ApplyOrdered(process(1).batch(3, inL2), timeZero)
			d.ApplyOrdered(process(1).batch(9, inVolatileL2, inSharedPool, fromServer("i2")), timeZero)
			end(d)
			// Only chunk 3, which is on a disk, and the chunk of the other server remain.
			expectEqual(t, "placements", placements(d), "3 l2 i1, 9 l2 i2")

			d.ApplyOrdered(process(3).batch(1, inVolatileL2), timeZero)
			d.ApplyOrdered(process(3).batch(2, inVolatileL2, inSharedPool), timeZero)
			expectEqual(t, "keys after the next process has stored them again", d.Chunks().Keys(), int64(4))
		})
	}
}

func TestVolatile_PlacementsSurviveAPartition(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", firstRegistration), noChunkSize)
	d.ApplyOrdered(process(1).batch(1, inVolatileL2), timeZero)
	d.Expire([]uint64{firstRegistration}, nil, 1)
	d.Register(newRegistration("i1", secondRegistration), noChunkSize)
	d.ApplyOrdered(process(1).batch(2, inVolatileL2), timeZero)
	expectEqual(t, "placements", placements(d), "1 l2 i1, 2 l2 i1")
}

func TestVolatile_SuccessorInheritsNothing(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", firstRegistration), noChunkSize)
	d.ApplyOrdered(process(1).batch(1, inVolatileL2), timeZero)
	d.Expire([]uint64{firstRegistration}, nil, 1)
	d.Register(newRegistration("i2", secondRegistration), noChunkSize)
	d.ApplyOrdered(process(1).batch(2, inVolatileL2, fromServer("i2")), timeZero)
	disk := Disk{Instance: "i1", Backend: "ram", Successor: "i2"}
	d.ChangeDisks([]DiskChange{{Action: MoveDisk, Disk: disk}})
	expectEqual(t, "placements", placements(d), "2 l2 i2")
}

func TestVolatile_OnlyTheEntryDecides(t *testing.T) {
	d := &Directory{}
	unflagged := withBackend("nixl_store")
	d.ApplyOrdered(process(1).batch(1, inL2, unflagged), timeZero)
	d.ApplyOrdered(process(2).batch(1, declaresCapacity(1, 1)), timeZero)
	d.ApplyOrdered(process(2).batch(2, inL2, unflagged), timeZero)
	expectEqual(t, "placements below level 7", placements(d), "1 l2 i1, 2 l2 i1")

	d.ApplyOrdered(process(2).batch(3, inVolatileL2, unflagged), timeZero)
	expectEqual(t, "placements after the first flagged batch", placements(d), "2 l2 i1, 3 l2 i1")
}

func TestVolatile_RestartRepairsLostEvents(t *testing.T) {
	d, pool := &Directory{}, Pool{Instance: "i1", Backend: "ram"}
	eventsLost := func() bool {
		mark, _ := d.IncompletePool(pool)
		return mark.Certain
	}
	d.Register(newRegistration("i1", firstRegistration), noChunkSize)
	d.ApplyOrdered(process(1).batch(1, inVolatileL2), timeZero)
	d.Deregister("i1", anyRegistration, 1)
	d.Register(newRegistration("i1", secondRegistration), noChunkSize)
	d.ApplyOrdered(process(1).batch(2, inVolatileL2), timeZero)
	expectEqual(t, "loss after the same process has registered again", eventsLost(), true)

	d.ApplyOrdered(process(2).batch(1, inVolatileL2), timeZero)
	expectEqual(t, "loss after a restart", eventsLost(), false)
}

func TestVolatile_IsNoSafeCopy(t *testing.T) {
	d := &Directory{}
	stores := func(hash byte) batchOption { return func(b *Batch) { b.Runs[0].Hashes = []byte{hash} } }
	d.Register(newRegistration("i1", firstRegistration), noChunkSize)
	d.Register(newRegistration("i2", secondRegistration), noChunkSize)
	for seq := range int64(3) {
		d.ApplyOrdered(process(1).batch(seq+1), timeZero)
	}
	d.ApplyOrdered(process(1).batch(1, fromServer("i2"), inVolatileL2, stores(1)), timeZero)
	d.ApplyOrdered(process(1).batch(2, fromServer("i2"), inVolatileL2, inSharedPool, stores(2)), timeZero)
	d.ApplyOrdered(process(1).batch(3, fromServer("i2"), inL2, stores(3)), timeZero)
	// Server i1 has three chunks of 10 bytes. Only the last of them has a copy on a disk.
	expectEqual(t, "footprint", d.Footprints(0, time.Hour)["i1"][0], chunks.TierFootprint{Used: 30, Only: 20})
}
