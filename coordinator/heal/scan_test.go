package heal

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// The leader's repairs wait for a scan, but not for one that has died.
func TestRepairs_ShareTheirTurnWithScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, 1)
		s := f.add("a", directory.Pool{Backend: "s3"})
		f.change(s, 1)
		f.report(s, none)
		f.lead()
		defer func() { f.endTerm() }()
		time.Sleep(time.Second)
		scanned := directory.Pool{Instance: "b", Backend: "fs"}
		f.commit(coordinator.EncodeRepair(directory.Repair{
			Term: f.term, Number: 40, Pool: scanned, Step: directory.Begin, Bits: directory.FilterBits(0), Scan: true,
		}))

		time.Sleep(maxScanTurn)
		if listing := f.dir.RepairState().Listing; listing.Pool != scanned || listing.Changed < 0 {
			t.Errorf("got the repair %+v, want the scan's to be still in progress", listing)
		}
		time.Sleep(3 * poolCheckInterval)
		if incomplete := f.dir.IncompletePools(); len(incomplete) > 0 {
			t.Errorf("got the incomplete pools %+v, want the bucket to be repaired after the scan's turn", incomplete)
		}
	})
}
