package chunks

import (
	"fmt"
	"strings"
	"testing"
)

// Room is the same before and after a sweep, and while a snapshot prevents it.
func TestTable_Room(t *testing.T) {
	table := New(Options{})
	family := func(i int) []Family { return []Family{{Model: fmt.Sprint(i), Ranks: KVRank(1, 0), Width: 1}} }
	holder := func(i int) Holder { return Holder{Instance: fmt.Sprint(i), Tier: L1, Backend: "dram"} }
	runs := func(size int) []Run { return []Run{{Ranks: 1, Size: int64(size), Hashes: []byte{1}}} }
	for i := range 4 {
		table.Store(holder(i), family(i), runs(i))
	}
	check := func(when string, want ...bool) {
		t.Helper()
		for i, c := range []struct {
			holder, family int
			limits         counts
		}{
			// holders and families
			{9, 1, counts{4, 9, 9, 9}}, {1, 1, counts{4, 4, 9, 9}}, {1, 9, counts{9, 4, 9, 9}},
			{9, 9, counts{5, 5, 5, 5}},
			{1, 1, counts{9, 9, 4, 9}}, {1, 1, counts{9, 9, 9, 4}}, // sizes, keys
		} {
			if table.limits = c.limits; table.Room(holder(c.holder), family(c.family), runs(1)) != want[i] {
				t.Errorf("%s, case %d: %t", when, i, !want[i])
			}
		}
		table.limits = limits
	}
	check("full", false, true, false, true, false, false)
	snapshot := table.Snapshot()
	table.Drop("3")
	table.Sweep(1 << 20)
	check("one dropped, but not swept", true, true, true, true, true, true)
	snapshot.Release()
	check("released", true, true, true, true, true, true)
	table.limits = counts{1, 1, 1, 1} // crowded
	if table.Sweep(1); table.dead != 0 {
		t.Errorf("%d records are left when numbers run out", table.dead)
	}
	check("swept", true, true, true, true, true, true)
}

// recount counts anew what the table counts all the time.
func (t *Table) recount() (n counts) {
	families := map[uint32]bool{}
	for i := range t.holders.all {
		usage := t.holders.all[i].of.usage
		n.holders += min(len(usage), 1)
		for f, u := range usage {
			families[f] = true
			n.keys += u.keys
		}
	}
	n.families = len(families)
	return n
}

func TestTable_RoomForNamesCountsOnlyLiveNames(t *testing.T) {
	table := New(Options{})
	long := strings.Repeat("n", MaxNameBytes/64-1)
	family := func(i int) []Family { return []Family{{Model: long, Group: int64(i), Ranks: KVRank(1, 0), Width: 1}} }
	holder, runs := Holder{Instance: "a", Tier: L1}, []Run{{Ranks: 1, Hashes: []byte{1}}}
	stored := 0
	for stored < 100 && table.RoomForNames(holder, family(stored), runs) {
		table.Store(holder, family(stored), runs)
		stored++
	}
	if stored != 64 {
		t.Fatalf("got room for %d families, want 64", stored)
	}
	if !table.RoomForNames(holder, family(0), runs) {
		t.Error("a full table has no room for a known family and holder")
	}
	if table.RoomForNames(Holder{Instance: long, Tier: L1}, family(0), runs) {
		t.Error("a full table has room for another holder")
	}
	table.Delete(holder, family(0), runs)
	if !table.RoomForNames(holder, family(stored), runs) {
		t.Error("deleting a family's last key did not free its name")
	}
	table.Drop("a")
	if table.liveNameBytes != 0 {
		t.Errorf("got %d bytes of names after dropping everything, want 0", table.liveNameBytes)
	}
}

// recountNameBytes recomputes liveNameBytes.
func (t *Table) recountNameBytes() (n int) {
	families := map[uint32]bool{}
	for i := range t.holders.all {
		h := &t.holders.all[i].of
		if len(h.usage) > 0 {
			n += h.Holder.nameBytes()
		}
		for f := range h.usage {
			families[f] = true
		}
	}
	for f := range families {
		n += t.families.all[f].key.nameBytes()
	}
	return n
}
