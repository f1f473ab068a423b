package directory

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// inVolatileL2 moves the batch to a volatile adapter. Its name is arbitrary, because only the flag counts.
func inVolatileL2(b *Batch) { b.Tier, b.Backend, b.Volatile = chunks.L2, "ram", true }

func inSharedPool(b *Batch) { b.Shared = true }

func TestVolatile_PlacementsEndWithTheProcess(t *testing.T) {
	const hour = 3600e6
	for name, end := range map[string]func(d *Directory){
		"restart":        func(d *Directory) { d.ApplyOrdered(newBatch(2, 1, declaresCapacity(1, 1)), 0) },
		"deregistration": func(d *Directory) { d.Deregister("i1", 0, 1) },
		"store after the deregistration": func(d *Directory) {
			d.Deregister("i1", 0, 1)
			d.ApplyOrdered(newBatch(1, 4, inVolatileL2), 0)
		},
		"an hour after the expiry": func(d *Directory) {
			d.Expire([]uint64{7}, nil, 1)
			d.Expire(nil, nil, 1+hour)
		},
		"adoption": func(d *Directory) {
			stream, _ := d.StreamState("i1")
			d.Adopt(&Adoption{Stream: stream.StreamRef, Incarnation: 2, Next: StreamPosition{Seq: 5}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := &Directory{}
			d.Register(newRegistration("i1", 7), 0)
			d.ApplyOrdered(newBatch(1, 1, inVolatileL2), 0)
			d.ApplyOrdered(newBatch(1, 2, inVolatileL2, inSharedPool), 0)
			d.ApplyOrdered(newBatch(1, 3, inL2), 0)
			d.ApplyOrdered(newBatch(1, 9, inVolatileL2, inSharedPool, fromServer("i2")), 0)
			end(d)
			expectEqual(t, "placements", placements(d), "3 l2 i1, 9 l2 i2")

			d.ApplyOrdered(newBatch(3, 1, inVolatileL2), 0)
			d.ApplyOrdered(newBatch(3, 2, inVolatileL2, inSharedPool), 0)
			expectEqual(t, "keys after the next process has stored them again", d.Chunks().Keys(), int64(4))
		})
	}
}

func TestVolatile_PlacementsSurviveAPartition(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", 7), 0)
	d.ApplyOrdered(newBatch(1, 1, inVolatileL2), 0)
	d.Expire([]uint64{7}, nil, 1)
	d.Register(newRegistration("i1", 8), 0)
	d.ApplyOrdered(newBatch(1, 2, inVolatileL2), 0)
	expectEqual(t, "placements", placements(d), "1 l2 i1, 2 l2 i1")
}

func TestVolatile_SuccessorInheritsNothing(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", 7), 0)
	d.ApplyOrdered(newBatch(1, 1, inVolatileL2), 0)
	d.Expire([]uint64{7}, nil, 1)
	d.Register(newRegistration("i2", 8), 0)
	d.ApplyOrdered(newBatch(1, 2, inVolatileL2, fromServer("i2")), 0)
	disk := Disk{Pool: Pool{Instance: "i1", Backend: "ram"}, Successor: "i2"}
	d.ChangeDisks([]DiskChange{{Action: MoveDisk, Disk: disk}})
	expectEqual(t, "placements", placements(d), "2 l2 i2")
}

func TestVolatile_OnlyTheEntryDecides(t *testing.T) {
	d := &Directory{}
	unflagged := withBackend("nixl_store")
	d.ApplyOrdered(newBatch(1, 1, inL2, unflagged), 0)
	d.ApplyOrdered(newBatch(2, 1, declaresCapacity(1, 1)), 0)
	d.ApplyOrdered(newBatch(2, 2, inL2, unflagged), 0)
	expectEqual(t, "placements below level 7", placements(d), "1 l2 i1, 2 l2 i1")

	d.ApplyOrdered(newBatch(2, 3, inVolatileL2, unflagged), 0)
	expectEqual(t, "placements after the first flagged batch", placements(d), "2 l2 i1, 3 l2 i1")

	d.Level = func() int { return registry.Level6 }
	b := newBatch(2, 4, inVolatileL2)
	d.Prepare(b)
	expectEqual(t, "flag of a batch that was prepared at level 6", b.Volatile, false)
}

func TestVolatile_RestartRepairsLostEvents(t *testing.T) {
	d, pool := &Directory{}, Pool{Instance: "i1", Backend: "ram"}
	eventsLost := func() bool {
		mark, _ := d.IncompletePool(pool)
		return mark.Certain
	}
	d.Register(newRegistration("i1", 7), 0)
	d.ApplyOrdered(newBatch(1, 1, inVolatileL2), 0)
	d.Deregister("i1", 0, 1)
	d.Register(newRegistration("i1", 8), 0)
	d.ApplyOrdered(newBatch(1, 2, inVolatileL2), 0)
	expectEqual(t, "loss after the same process has registered again", eventsLost(), true)

	d.ApplyOrdered(newBatch(2, 1, inVolatileL2), 0)
	expectEqual(t, "loss after a restart", eventsLost(), false)
}

func TestVolatile_IsNoSafeCopy(t *testing.T) {
	d := &Directory{}
	stores := func(hash byte) batchOption { return func(b *Batch) { b.Runs[0].Hashes = []byte{hash} } }
	d.Register(newRegistration("i1", 7), 0)
	d.Register(newRegistration("i2", 8), 0)
	for seq := range int64(3) {
		d.ApplyOrdered(newBatch(1, seq+1), 0)
	}
	d.ApplyOrdered(newBatch(1, 1, fromServer("i2"), inVolatileL2, stores(1)), 0)
	d.ApplyOrdered(newBatch(1, 2, fromServer("i2"), inVolatileL2, inSharedPool, stores(2)), 0)
	d.ApplyOrdered(newBatch(1, 3, fromServer("i2"), inL2, stores(3)), 0)
	expectEqual(t, "footprint", d.Footprints(0, time.Hour)["i1"][0], chunks.TierFootprint{Used: 30, Only: 20})
}
