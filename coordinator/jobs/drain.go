package jobs

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

const (
	// firstEventsWait is how long a drain waits for its server's first events.
	firstEventsWait = 10 * time.Second
	// restoredServerWait is how long after a restore a server may take to register again. LMCache needs two
	// heartbeat intervals.
	restoredServerWait = 30 * time.Second
	// idlePassDelay is the extra pause after a pass in which all work was deferred.
	idlePassDelay = 3 * time.Second
)

// drain is the planner that copies the chunks that only one server holds to other servers. It ends when every chunk has
// a confirmed copy elsewhere or has been skipped. What the fleet keeps storing or evicting may remain; see hasWork.
type drain struct {
	*copier
	phase     drainPhase
	server    directory.Server // the latest known registration of the drained server
	ownStatus plan.Status      // its latest response to GET /status
	window    drainWindow      // how recently a chunk must have been used to be copied
	streams   *streams         // whether each server's reports arrive on time
	source    sourceIndex      // whether the index of the drained server can be trusted
	// initialPasses is the number of passes whose chunks count as held from the beginning; see probeBeforeCopying.
	initialPasses int
	// freshAfter is the time since which a peer must have reported to count as current in this pass.
	freshAfter time.Time
	// peers holds, by server ID, the other servers that the current pass works with.
	peers map[string]*peer
	// lostTrust is true if the current pass may rely on fewer L2 stores than the previous one.
	lostTrust bool
	// samples holds, by server ID, each peer's recent counts of temporary keys.
	samples map[string]temporarySamples
	// moveDeletes holds, by job ID, when this leader first saw that a move to the drained server had finished deleting.
	moveDeletes map[string]time.Time

	// previous is the progress that an earlier leader stored, or that of the drain which this one repeats.
	previous directory.CopyProgress
	// maxInheritedBytes caps the bytes that are credited to earlier leaders: what they reported as copied, minus the
	// copies that have been lost since.
	maxInheritedBytes int64
	// lastWorkAt is the time of the latest pass that had chunks to copy, or else of the first pass. lastFirstCopyAt
	// ignores the passes that only replaced evicted copies.
	lastWorkAt, lastFirstCopyAt time.Time
}

// runDrain copies a server's unique data to its peers, and then judges whether enough of it is safe.
func runDrain(t *plan.Task, run *Run) error {
	d := newDrain(run)
	if err := d.prepareSource(t); err != nil {
		return err
	}
	if err := d.supervise(t, d.saveUniqueData); err != nil {
		return err
	}
	return d.conclude()
}

// saveUniqueData runs passes until nothing is left to do, and then removes the chunks that are still staged.
func (d *drain) saveUniqueData(t *plan.Task) error {
	if err := d.runPasses(t); err != nil {
		return err
	}
	began := d.Now()
	d.clearLeftoverStaging(t)
	if d.Since(began) >= directory.ReportLag { // The last scan is now too old for a verdict.
		if err := d.runPasses(t); err != nil {
			return err
		}
	}
	return d.refresh()
}

// runPasses samples the fleet, plans a pass and copies its chunks, until there is nothing to copy or to wait for. Each
// pass also confirms the copies of the earlier ones.
func (d *drain) runPasses(t *plan.Task) error {
	for {
		sample, err := d.sampleFleet(t)
		if err != nil {
			return err
		}
		pass := d.planPass(sample)
		if d.mustProbeFirst() {
			if err := d.probeBeforeCopying(t); err != nil {
				return err
			}
			continue
		}
		if err := d.queueCopies(t, pass.toLoad); err != nil {
			return err
		}
		if !d.needsAnotherPass(pass.movesSettled) {
			d.enter(phaseConclude)
			return nil
		}
		if err := d.copyQueued(t); err != nil {
			return err
		}
	}
}

// newDrain builds the planner from the stored job.
func newDrain(run *Run) *drain {
	d := &drain{
		copier:        newCopier(run),
		phase:         phaseStart,
		initialPasses: 1,
		streams:       run.watchStreams(""),
		freshAfter:    run.Now(),
		samples:       map[string]temporarySamples{},
		moveDeletes:   map[string]time.Time{},
		previous:      run.job.CopyProgress,
	}
	d.copier.updateProgress = d.updateProgress
	d.staging.originals = d
	for _, unsaved := range d.previous.Unsaved {
		if unsaved.Reason == reasonEvicted {
			d.evicted = totals{keys: unsaved.Keys, bytes: unsaved.Bytes}
		}
	}
	return d
}

// prepareSource checks that the server can be drained, and removes what an earlier leader has staged on it.
func (d *drain) prepareSource(t *plan.Task) error {
	if d.Directory.MultiNode(d.job.Server.ID) {
		return multiNodeError(d.job.Server.ID)
	}
	if err := d.awaitFirstEvents(t); err != nil {
		return err
	}
	d.ownStatus = d.streams.sampleOne(t, d.server)
	d.clearLeftoverStaging(t)
	return nil
}

// awaitFirstEvents waits until the directory knows the server's contents, and fails if that takes too long.
func (d *drain) awaitFirstEvents(t *plan.Task) error {
	id := d.job.Server.ID
	err := d.await(t, func() bool {
		var registered bool
		d.server, registered = d.Directory.Server(id)
		patience := firstEventsWait
		if d.server.Unverified() {
			patience = restoredServerWait
		}
		return registered && (d.Since(d.startedAt) >= patience || d.Directory.IndexState(id) != directory.IndexUnknown)
	})
	switch {
	case err != nil:
		return err
	case d.server.Unverified():
		return errorf(CauseNoReports, "MP server %s has not registered with this cluster since the restore of "+
			"a backup, so its contents are unknown; check that it is running and uses this cluster", Quote(id))
	case d.Directory.IndexState(id) == directory.IndexUnknown && d.eventsBlocked(time.Time{}):
		return errorf(CauseNoReports, "the contents of MP server %s are unknown, because Kafka cannot be read",
			Quote(id))
	case d.Directory.IndexState(id) == directory.IndexUnknown:
		return errorf(CauseNoReports, "MP server %s has reported no cache events, so its contents are unknown; "+
			"start it with --coordinator-event-reporting", Quote(id))
	}
	return nil
}

// fleetSample holds the statuses with which a pass begins.
type fleetSample struct {
	requested time.Time
	peers     []directory.Server
	statuses  map[string]plan.Status // by server ID
}

// sampleFleet obtains the status of the drained server and its peers, and waits until the directory reflects everything
// that happened before.
func (d *drain) sampleFleet(t *plan.Task) (fleetSample, error) {
	d.enter(phaseSample)
	d.noteIncomingMoves()
	sample := fleetSample{requested: d.Now(), peers: d.selectPeers()}
	if server, registered := d.Directory.Server(d.job.Server.ID); registered {
		d.server = server
	}
	servers := append(slices.Clone(sample.peers), d.server)
	sample.statuses = d.streams.sampleAll(t, servers)
	d.ownStatus = sample.statuses[d.server.ID]

	if err := d.sleep(t, directory.ReportLag); err != nil {
		return fleetSample{}, err
	}
	if err := d.streams.awaitProbeReports(t, servers); err != nil {
		return fleetSample{}, err
	}
	// The L1 of an expired server is hidden, which would look as if there were nothing to save.
	return sample, d.awaitRegistered(t)
}

// mustProbeFirst reports whether a drain with a minimum needs a report from its server before it copies anything.
// Without one, chunks that the server reports late could not be told from new ones.
func (d *drain) mustProbeFirst() bool {
	return d.pass == 1 && d.job.Copy.MinSavedPPM > 0 && d.sourceNeedsProbe()
}

// probeBeforeCopying makes the server report, and lets the next scan add to its initial contents. The first scan still
// counts, because a probe can cause an eviction.
func (d *drain) probeBeforeCopying(t *plan.Task) error {
	d.initialPasses = 2
	for _, w := range d.scanned {
		w.firstPass = d.initialPasses // Convergence is measured against all that the first copy phase has to do.
	}
	return d.probeServers(t)
}

// copyQueued has the targets load the queued prefixes. It then makes silent servers report, so that the next pass can
// trust their index.
func (d *drain) copyQueued(t *plan.Task) error {
	d.enter(phaseCopy)
	if err := d.runQueue(t); err != nil {
		return err
	}
	if err := d.probeServers(t); err != nil {
		return err
	}
	if d.queue.deferred && d.queue.started == 0 {
		return d.sleep(t, idlePassDelay)
	}
	return nil
}
