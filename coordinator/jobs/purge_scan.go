package jobs

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// A purge has the sidecars scan twice. The first scan indexes the files that were never reported, and lets a sidecar
// confirm its directory while that still has files. It is repeated if the index turns out to be incomplete. The second
// one verifies the deletes.

const (
	// firstSidecarWait and sidecarWait are how long after its first search a purge assumes that a disk may have a
	// sidecar, before and after the deletes.
	firstSidecarWait = 2*diskscan.PollInterval + time.Second
	sidecarWait      = 5 * diskscan.PollInterval
	// maxFirstScanTime is how long the deletes wait for the first scan, and maxScanTime is the limit of the second.
	maxFirstScanTime = time.Minute
	maxScanTime      = 30 * time.Minute
	// maxEarlySearches is the maximum number of scans that a leader requests in order to complete the index.
	maxEarlySearches = 3
)

// sidecarContact is the latest sign of life of a sidecar.
type sidecarContact struct {
	checkIns int64 // in the current search
	at       time.Time
}

// openSearch asks the sidecars for a scan, and returns the inspections of disks.
func (p *purger) openSearch(inspections []*inspection) []*inspection {
	scans := slices.DeleteFunc(slices.Clone(inspections), func(i *inspection) bool { return !i.isDisk() })
	if len(scans) == 0 {
		return nil
	}
	p.searches++
	if p.searches == 1 {
		p.firstSearchAt = p.Now()
	}
	for adapter := range p.sidecars { // Nothing has watched them since the last search, so their silence starts now.
		p.sidecars[adapter] = sidecarContact{at: p.Now()}
	}
	// The time keeps the ID apart from those of earlier leaders.
	p.Inspector.Open(p.job.ID, fmt.Sprintf("%s/%d/%d", p.job.ID, p.timestamp(), p.searches), p.spec.Filter)
	return scans
}

// startIndexingScans requests the first scan, and returns the inspections of disks.
func (p *purger) startIndexingScans() []*inspection {
	return p.openSearch(p.newInspections())
}

// awaitIndexingScans waits for those scans, at most for maxFirstScanTime.
func (p *purger) awaitIndexingScans(t *plan.Task, scans []*inspection) error {
	began := p.Now()
	return p.await(t, func() bool {
		return p.collectScans(scans, firstSidecarWait, true) || p.Since(began) >= maxFirstScanTime
	})
}

// rescanIncompleteDisks repeats the first scan if cache events for a disk were lost. That may show only after the scan,
// as when an idle server first reports to a restored cluster.
func (p *purger) rescanIncompleteDisks(t *plan.Task) error {
	needsScan := func(mark directory.IncompletePool) bool {
		return mark.Certain && l2type.Of(mark.Backend).Scannable
	}
	if p.searches >= maxEarlySearches || !slices.ContainsFunc(p.Directory.IncompletePools(), needsScan) {
		return nil
	}
	scans := p.startIndexingScans()
	if err := p.awaitIndexingScans(t, scans); err != nil {
		return err
	}
	if len(scans) > 0 { // The scan can outlast the purge's patience, and may have found more keys.
		p.progressAt = p.Now()
		p.fewestKeys = math.MaxInt64
	}
	return nil
}

// scanAfterDeletes completes the inspections of disks.
func (p *purger) scanAfterDeletes(t *plan.Task, inspections []*inspection) error {
	scans := p.openSearch(inspections)
	began := p.Now()
	err := p.await(t, func() bool {
		// A sidecar repeats a failed scan by itself.
		return p.collectScans(scans, sidecarWait, p.Since(began) >= inspectionPatience) || p.Since(began) >= maxScanTime
	})
	p.Inspector.Close(p.job.ID)
	return err
}

// collectScans copies the sidecars' results into the inspections, and reports whether no more are to be expected.
func (p *purger) collectScans(scans []*inspection, firstContact time.Duration, acceptErrors bool) (complete bool) {
	complete = true
	for _, i := range scans {
		adapter := l2adapter.Adapter{Server: i.server.ID, Backend: topology.Type(i.pool.Backend)}
		sidecar := p.Inspector.Sidecar(p.job.ID, adapter)
		if sidecar.CheckIns != p.sidecars[adapter].checkIns {
			p.sidecars[adapter] = sidecarContact{checkIns: sidecar.CheckIns, at: p.Now()}
		}
		contact, known := p.sidecars[adapter]
		switch result := sidecar.Result; {
		case result != nil:
			if !i.done {
				i.at = p.Now()
			}
			i.done = result.Error == ""
			i.err = result.Error
			i.keys = result.Files
			i.bytes = result.Bytes
			i.leftovers = result.Leftovers
			i.leftover = result.Leftover
			complete = complete && (i.done || acceptErrors)
		case known:
			i.err = "the agent has not finished its scan"
			complete = complete && p.Since(contact.at) >= purgePatience
		default:
			complete = complete && p.Since(p.firstSearchAt) >= firstContact
		}
	}
	return complete
}
