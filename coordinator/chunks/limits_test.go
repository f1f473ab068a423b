package chunks

import (
	"fmt"
	"strings"
	"testing"
)

// Replicas sweep at different times, so dropped placements must stop counting toward the limits at once.
func TestHasCapacity_IgnoresDroppedPlacementsBeforeAndAfterSweep(t *testing.T) {
	table := New(Options{})
	family := func(i int) []Family { return []Family{{Model: fmt.Sprint(i), Ranks: KVRank(1, 0), Width: 1}} }
	holder := func(i int) Holder { return Holder{Instance: fmt.Sprint(i), Tier: L1, Backend: "dram"} }
	runs := func(size int) []Run { return []Run{{Ranks: 1, Size: int64(size), Hashes: []byte{1}}} }
	for i := range 4 { // The table gets four holders, families, sizes and keys.
		table.Store(holder(i), family(i), runs(i))
	}

	const known, unknown = 1, 9
	tests := []struct {
		name           string
		holder, family int
		limits         resourceCounts
		fitsBeforeDrop bool // After one server is dropped, every store fits.
	}{
		{
			name: "new holder at the holder limit", holder: unknown, family: known,
			limits: resourceCounts{holders: 4, families: 9, sizes: 9, keys: 9},
		},
		{
			name: "known holder and family at their limits", holder: known, family: known,
			limits: resourceCounts{holders: 4, families: 4, sizes: 9, keys: 9}, fitsBeforeDrop: true,
		},
		{
			name: "new family at the family limit", holder: known, family: unknown,
			limits: resourceCounts{holders: 9, families: 4, sizes: 9, keys: 9},
		},
		{
			name: "new holder and family below all limits", holder: unknown, family: unknown,
			limits: resourceCounts{holders: 5, families: 5, sizes: 5, keys: 5}, fitsBeforeDrop: true,
		},
		{
			name: "at the size limit", holder: known, family: known,
			limits: resourceCounts{holders: 9, families: 9, sizes: 4, keys: 9},
		},
		{
			name: "at the key limit", holder: known, family: known,
			limits: resourceCounts{holders: 9, families: 9, sizes: 9, keys: 4},
		},
	}
	dropped := false
	checkAll := func(phase string) {
		t.Helper()
		for _, test := range tests {
			table.limits = test.limits
			got := table.HasCapacity(holder(test.holder), family(test.family), runs(1))
			if want := test.fitsBeforeDrop || dropped; got != want {
				t.Errorf("%s, %s: got HasCapacity %t, want %t", phase, test.name, got, want)
			}
		}
		table.limits = defaultLimits
	}
	checkAll("before the drop")

	snapshot := table.Snapshot()
	table.Drop("3")
	dropped = true
	table.Sweep(allRows)
	checkAll("while a snapshot prevents the sweep")
	snapshot.Release()
	checkAll("after the snapshot's release")

	// With these limits the table is low on IDs, so a sweep of one row must cover all rows.
	table.limits = resourceCounts{holders: 1, families: 1, sizes: 1, keys: 1}
	table.Sweep(1)
	if table.deadRecords != 0 {
		t.Errorf("got %d dead records after a sweep that is low on IDs, want 0", table.deadRecords)
	}
	checkAll("after the sweep")
}

func TestHasNameCapacity_CountsOnlyNamesWithPlacements(t *testing.T) {
	const familiesThatFit, bytesPerFamily = 64, 1024
	table := New(Options{})
	longName := strings.Repeat("n", bytesPerFamily-1)
	family := func(i int) []Family {
		return []Family{{Model: longName, Group: int64(i), Ranks: KVRank(1, 0), Width: 1}}
	}
	holder := Holder{Instance: "a", Tier: L1}
	runs := []Run{{Ranks: 1, Hashes: []byte{1}}}
	// One holder takes the rest of the capacity, because the names of families are slow to hash.
	filler := Holder{Instance: strings.Repeat("f", MaxNameBytes-familiesThatFit*bytesPerFamily), Tier: L1}
	table.Store(filler, []Family{{Model: "m", Ranks: KVRank(1, 0), Width: 1}}, runs)
	numStored := 0
	for numStored < 100 && table.HasNameCapacity(holder, family(numStored), runs) {
		table.Store(holder, family(numStored), runs)
		numStored++
	}
	if numStored != familiesThatFit {
		t.Fatalf("got capacity for %d families, want %d", numStored, familiesThatFit)
	}
	if !table.HasNameCapacity(holder, family(0), runs) {
		t.Error("got HasNameCapacity false for a known family and holder in a full table, want true")
	}
	if table.HasNameCapacity(Holder{Instance: longName, Tier: L1}, family(0), runs) {
		t.Error("got HasNameCapacity true for a new holder in a full table, want false")
	}
	table.Delete(holder, family(0), runs)
	if !table.HasNameCapacity(holder, family(numStored), runs) {
		t.Error("got HasNameCapacity false for a new family after another family was deleted, want true")
	}
	table.Drop("a")
	table.Drop(filler.Instance)
	if table.liveNameBytes != 0 {
		t.Errorf("got %d bytes of names after dropping everything, want 0", table.liveNameBytes)
	}
}
