package directory

import (
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// newDirectoryWithGap returns a directory in which "i1" holds the chunks 1 and 3 and has a gap, and the repair that
// replaces chunk 1 with chunk 2 and closes the gap.
func newDirectoryWithGap() (*Directory, L1Repair) {
	d := &Directory{}
	d.Register(newRegistration("i1", 1), 4)
	d.ApplyOrdered(process(100).batch(1), timeZero)
	d.ApplyOrdered(process(100).batch(3), timeZero)
	stream, _ := d.StreamState("i1")
	keysOf := func(b *Batch) KeySet { return KeySet{Families: b.Families, Runs: b.Runs} }
	return d, L1Repair{
		Stream:       stream.StreamRef,
		Backend:      "dram",
		Change:       CloseGap,
		ResidentKeys: 2,
		Remove:       keysOf(process(100).batch(1)),
		Add:          keysOf(process(100).batch(2)),
	}
}

func TestRepairL1_CorrectsTheIndexAndClosesTheGap(t *testing.T) {
	d, repair := newDirectoryWithGap()
	expectEqual(t, "result", d.RepairL1(&repair), L1Repaired{Applied: true, Closed: true})
	expectEqual(t, "result of a duplicate", d.RepairL1(&repair), L1Repaired{})
	expectEqual(t, "index", placements(d), "2 l1 i1, 3 l1 i1")
	expectEqual(t, "index state", d.IndexState("i1"), IndexComplete)

	d.ApplyOrdered(process(100).batch(4, inL2), timeZero)
	// The lost batch may have been about a pool that the server names only after the repair.
	mark, _ := d.IncompletePool(Pool{Instance: "i1", Backend: "fs"})
	expectEqual(t, "certain loss in the new pool", mark.Certain, true)
}

func TestRepairL1_KeepsTheGapIfAnythingHasChanged(t *testing.T) {
	for name, change := range map[string]func(*Directory, *L1Repair){
		"a newer batch":      func(d *Directory, _ *L1Repair) { d.ApplyOrdered(process(100).batch(4), timeZero) },
		"a new process":      func(d *Directory, _ *L1Repair) { d.ApplyOrdered(process(200).batch(3), timeZero) },
		"a new registration": func(d *Directory, _ *L1Repair) { d.Register(newRegistration("i1", 2), noChunkSize) },
		"a deregistration":   func(d *Directory, _ *L1Repair) { d.Deregister("i1", anyRegistration, timeZero) },
		"a restore":          func(d *Directory, _ *L1Repair) { d.MarkRestored(registry.NewestLevel) },
		"a new chunk size":   func(d *Directory, _ *L1Repair) { d.ChangeChunkSize(8, true) },
		"another key count":  func(_ *Directory, r *L1Repair) { r.ResidentKeys++ },
	} {
		d, repair := newDirectoryWithGap()
		change(d, &repair)
		expectEqual(t, name+": closed", d.RepairL1(&repair).Closed, false)
		stream, _ := d.StreamState("i1")
		expectEqual(t, name+": gap", stream.Gap, true)
	}
}
