package repair_test

import (
	"context"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/repair"
)

// addListedBuckets adds servers with one private bucket each, and waits until all are listed.
func (f *fleet) addListedBuckets(t *testing.T, count int) (added []server) {
	for i := range count {
		added = append(added, f.addServer(f.newBucket(), false))
		added[i].storeEach(i, i+1)
	}
	f.startRepairer()
	f.Run(time.Minute)
	if len(f.Directory().IncompletePools()) > 0 {
		t.Fatalf("still incomplete: %+v", f.Directory().IncompletePools())
	}
	return added
}

func TestRecheck_FindsAnObjectThatNoGapHasRevealed(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		s := f.addListedBuckets(t, 1)[0]
		s.LeaveFiles(tokens(1), 0)
		f.Run(repair.RecheckInterval + time.Minute)
		if wrong := s.wrongChunks(0, 2); len(wrong) > 0 {
			t.Errorf("the index is wrong about the chunks %v", wrong)
		}
	})
}

func TestRecheck_AsksEachBucketForOnePagePerInterval(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		const intervals = 4
		added := f.addListedBuckets(t, 3*repair.MaxSamples)
		clear(f.pages)
		f.Run(intervals * repair.RecheckInterval)
		for _, s := range added {
			if got := f.pages[s.ID()]; got < intervals-1 || got > intervals {
				t.Errorf("%s: got %d requests in %d intervals", s.ID(), got, intervals)
			}
		}
	})
}

func TestRecheck_LeavesABucketAloneThatCannotBeSampled(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		added := f.addListedBuckets(t, 2)
		added[0].Stop()
		f.onRequest = func(context.Context, string) error { return errBusy }
		f.Run(2 * repair.RecheckInterval)
		if marks := f.Directory().IncompletePools(); f.indexed() != 2 || len(marks) > 0 {
			t.Errorf("got %d keys and the incomplete pools %+v, want 2 and none", f.indexed(), marks)
		}
	})
}
