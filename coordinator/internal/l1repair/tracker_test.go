package l1repair

import (
	"testing"
	"time"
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
		tracker.keys.allEvictedBefore = 1
		for n := range tc.candidates {
			key := modelKey(n)
			tracker.keys.candidates[tracker.keys.id(key)] = &candidate{key: key, lastUse: 1}
		}
		inferred := tracker.inferFromInitialKeys(tc.initialKeys, time.Time{})
		if exact := inferred.kind == inferredExactSet; exact != tc.wantExact {
			t.Errorf("%d candidates, initial keys %+v: got exact = %v, want %v",
				tc.candidates, tc.initialKeys, exact, tc.wantExact)
		}
	}
}
