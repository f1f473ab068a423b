package directory

import (
	"encoding/binary"
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func deleted(b *Batch) { b.Type, b.Runs[0].Size = Delete, 0 }

// shown lists the losses as "instance/backend certain batches".
func shown(d *Directory) (all []string) {
	for _, l := range d.Losses() {
		all = append(all, fmt.Sprintf("%s/%s %t %d", l.Instance, l.Backend, l.Certain, l.Batches))
	}
	return all
}

func TestLosses(t *testing.T) {
	d, pool := &Directory{}, Pool{"i1", "fs"}
	cannot := func() { d.Repair(&Repair{Pool: pool, Step: Unlistable}) }
	d.Apply(batch(1, 1))
	expect(t, "L1 alone", shown(d), []string(nil))
	d.Apply(batch(1, 2, inL2))
	expect(t, "what was in the pool before", shown(d), []string{"i1/fs false 0"})
	cannot()
	expect(t, "which nobody can tell", shown(d), []string(nil))
	d.Apply(batch(1, 5))
	expect(t, "a gap", shown(d), []string{"i1/fs true 2"})
	cannot()
	expect(t, "which stays", shown(d), []string{"i1/fs true 2"})
	d.Apply(batch(2, 1))
	expect(t, "a new process may be able to list", d.Losses()[0].Unlistable, false)
	expect(t, "and has all of its L1", d.Streams()[0].Gap, false)
	d.Apply(batch(2, 3, func(b *Batch) { inL2(b); b.Shared = true }))
	expect(t, "the gap was before the shared pool was known", shown(d), []string{"/fs true 1", "i1/fs true 3"})
	d.Apply(batch(2, 5, func(b *Batch) { inL2(b); b.Backend = "p2p" }))
	expect(t, "other servers' L1 is no pool", shown(d), []string{"/fs true 2", "i1/fs true 4"})
	expect(t, "nor an adapter to delete in", d.Adapters("i1"), []string{"fs"})
	d.Deregister("i1", 0, 0)
	d.Expire(nil, nil, leftFor)
	expect(t, "a server that is gone takes its own pools along", shown(d), []string{"/fs true 2"})
}

// What events change while a pool is being listed stays as they say.
func TestRepair_EventsWin(t *testing.T) {
	d, pool := &Directory{}, Pool{"i1", "fs"}
	d.Apply(batch(1, 1, inL2))
	d.Apply(batch(1, 2, inL2))
	keys := func(step Step, hashes string) *Repair {
		return &Repair{Term: 5, Number: 1, Pool: pool, Step: step, Bits: FilterBits(0), Families: batch(1, 1).Families,
			Runs: []chunks.Run{{Ranks: 1, Size: 10, Hashes: []byte(hashes)}}}
	}
	expect(t, "before it has begun", d.Repair(keys(Add, "\x07")), Repaired{})
	expect(t, "begin", d.Repair(keys(Begin, "")), Repaired{Active: true})
	d.Apply(batch(1, 3, inL2))
	d.Apply(batch(1, 4, inL2, func(b *Batch) { deleted(b); b.Runs[0].Hashes = []byte{2} }))
	d.Apply(batch(1, 5, inL2, from("i2"))) // another pool, or the same bucket
	expect(t, "add", d.Repair(keys(Add, "\x01\x02\x05\x06")),
		Repaired{Active: true, Corrected: 1, Spared: 1, Changed: 2})
	expect(t, "remove", d.Repair(keys(Remove, "\x01\x03\x09")),
		Repaired{Active: true, Corrected: 1, Spared: 1, Changed: 2})
	expect(t, "then", held(d), "3 l2 i1, 5 l2 i2, 6 l2 i1")

	older := keys(Begin, "")
	older.Term = 4
	expect(t, "a leader that was deposed", d.Repair(older), Repaired{})
	d.Apply(batch(1, 7))
	d.Repair(keys(Complete, ""))
	expect(t, "what was lost meanwhile stays", shown(d), []string{"i1/fs true 2", "i2/fs true 0"})
	expect(t, "after the end", d.Repair(keys(Remove, "\x03")), Repaired{})
	again := keys(Begin, "")
	again.Number = 2
	d.Repair(again)
	again.Step = Complete
	d.Repair(again)
	expect(t, "the next one completes it", shown(d), []string{"i2/fs true 0"})
	expect(t, "counts", d.Healing(), Healing{Losses: d.healing.Losses, Repairs: 2, Added: 1, Removed: 1,
		Listing: Listing{Term: 5, Number: 2, Pool: pool, Seen: d.healing.Losses, Changed: -1}})
}

// A repair can tell what was changed as long as that is not more than all chunks that are known,
// however often they change. Then it ends.
func TestRepair_ManyChanges(t *testing.T) {
	for _, known := range []int{100_000, 400_000} {
		d := &Directory{}
		d.Apply(batch(1, 1, inL2))
		r := Repair{Term: 1, Number: 1, Pool: Pool{"i1", "fs"}, Step: Begin, Bits: FilterBits(int64(known))}
		d.Repair(&r)
		seq := int64(1)
		change := func(from, to int) {
			var hashes []byte
			for i := from; i < to; i++ {
				hashes = binary.BigEndian.AppendUint64(hashes, uint64(i))
			}
			seq++
			d.Apply(batch(1, seq, inL2, func(b *Batch) {
				b.Type, b.Families[0].Width, b.Runs[0] = Delete, 8, chunks.Run{Ranks: 1, Hashes: hashes}
			}))
		}
		for range 5 {
			change(0, known)
		}
		r.Step, r.Families, r.Runs = Remove, batch(1, 1).Families, []chunks.Run{{Ranks: 1, Hashes: []byte{1}}}
		if out := d.Repair(&r); !out.Active || out.Corrected != 1 || out.Changed > int64(known) ||
			out.Changed < int64(known)*99/100 {
			t.Errorf("%d chunks changed: %+v", known, out)
		}
		change(known, 4*known)
		if out := d.Repair(&r); out.Active {
			t.Errorf("%d chunks changed: %+v", 4*known, out)
		}
	}
}
