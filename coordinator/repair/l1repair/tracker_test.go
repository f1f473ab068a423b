package l1repair

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Deletes by a move or drain can look like a turnover, so the key count must rule out unknown survivors.
func TestTracker_ExactOnlyIfBoundsAgree(t *testing.T) {
	for _, tc := range []struct {
		candidates  int
		initialKeys countRange
		wantExact   bool
	}{
		{candidates: 0, initialKeys: countRange{min: 0, max: 0}, wantExact: true},
		{candidates: 0, initialKeys: countRange{min: 0, max: 3}},
		{candidates: 2, initialKeys: countRange{min: 2, max: 2}, wantExact: true},
		{candidates: 2, initialKeys: countRange{min: 2, max: 3}},
	} {
		tracker := newTracker()
		tracker.keys.fullTurnoverBound = 1
		for n := range tc.candidates {
			key := modelKey(n)
			tracker.keys.candidates[tracker.keys.id(key)] = &candidate{key: key, lastUse: 1}
		}
		inferred := tracker.inferFromInitialKeys(tc.initialKeys, time.Time{}, nothingIndexed)
		if exact := inferred.kind == inferredExactSet; exact != tc.wantExact {
			t.Errorf("%d candidates, initial keys %+v: got exact = %v, want %v",
				tc.candidates, tc.initialKeys, exact, tc.wantExact)
		}
	}
}

// LMCache reports accesses to the empty object groups of a recurrent model, but never stores them.
func TestTracker_AccessDoesNotProveThatAnObjectGroupIsStored(t *testing.T) {
	for _, tc := range []struct {
		name      string
		groups    int
		indexed   bool
		wantExact bool
	}{
		{name: "one group, store event lost", groups: 1, wantExact: true},
		{name: "two groups, both stored before the gap", groups: 2, indexed: true, wantExact: true},
		{name: "two groups, no store event", groups: 2},
	} {
		tracker := newTracker()
		for group := range tc.groups {
			family := modelFamily
			family.Group = int64(group)
			runs := []chunks.Run{{Ranks: 1, Hashes: modelKey(1).Hash}}
			tracker.keys.handleAccesses([]chunks.Family{family}, runs, cacheConditions{})
		}
		tracker.keys.fullTurnoverBound = 1
		count := countRange{min: int64(tc.groups), max: int64(tc.groups)}
		inferred := tracker.inferFromInitialKeys(count, time.Time{}, func(chunks.Key) bool { return tc.indexed })
		if exact := inferred.kind == inferredExactSet; exact != tc.wantExact {
			t.Errorf("%s: got exact = %v, want %v", tc.name, exact, tc.wantExact)
		}
	}
}
