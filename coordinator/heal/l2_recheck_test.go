package heal

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// addBuckets adds servers with one private bucket each, and waits until all are listed.
func (f *fleet) addBuckets(count int) {
	for i := range count {
		id := fmt.Sprint("s", i)
		s := f.add(id, directory.Pool{Instance: id, Backend: "s3"})
		f.change(s, 0)
		f.report(s, none)
	}
	f.lead()
	for time.Sleep(time.Minute); len(f.dir.IncompletePools()) > 0; {
		time.Sleep(time.Minute)
	}
}

func TestRecheck_FindsAnObjectThatNoGapHasRevealed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, pool := newFleet(t, 1), directory.Pool{Instance: "s0", Backend: "s3"}
		f.addBuckets(1)
		defer f.endTerm()
		f.mu.Lock()
		f.pools[pool]["s0-999"] = 1
		f.mu.Unlock()

		time.Sleep(recheckInterval + time.Minute)
		f.mu.Lock()
		defer f.mu.Unlock()
		if diff := f.wrong(pool); diff != "" {
			t.Errorf("got an index that differs from the bucket: %s", diff)
		}
	})
}

func TestRecheck_AsksEachBucketForOnePagePerInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const buckets, intervals = 3 * maxSamples, 4
		f := newFleet(t, 1)
		f.addBuckets(buckets)
		defer f.endTerm()
		f.mu.Lock()
		clear(f.asked)
		f.mu.Unlock()

		time.Sleep(intervals * recheckInterval)
		f.mu.Lock()
		defer f.mu.Unlock()
		for id := range f.servers {
			if got := f.asked[id+"/cache/objects"]; got < intervals-1 || got > intervals {
				t.Errorf("%s: got %d requests in %d intervals", id, got, intervals)
			}
		}
	})
}
