package servers

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// firstEventsWait is how long after its registration a server may take to send its first events.
	firstEventsWait = 10 * time.Second
	// restoredServerWait is how long after a restore a server may take to register again. LMCache needs two
	// heartbeat intervals.
	restoredServerWait = 30 * time.Second
	// confirmationWait is how long a drain that has nothing left to copy waits for copies to be confirmed.
	confirmationWait = time.Minute
)

// drainRun executes a drain: it copies the chunks that only the drained server holds to other servers. It ends when
// every chunk has a confirmed copy elsewhere or has been skipped. Chunks that engines keep storing during the drain
// may remain uncopied; see copier.hasWork.
//
// Concurrency: as for copier.
type drainRun struct {
	*copier
	// server is the latest known registration of the drained server.
	server directory.Server
	// ownStatus is the drained server's latest response to GET /status.
	ownStatus serverStatus
	// peers holds, by server ID, the state of the other servers that the current pass works with.
	peers map[string]*peer
	// samples holds, by server ID, each peer's recent counts of temporary L1 keys.
	samples map[string]temporarySamples
	// notIndexed estimates the keys and bytes in the drained server's L1 that the directory lacks because cache
	// events were lost. The drain cannot copy them, and reports them as unsaved.
	notIndexed l1Totals

	// previous is the progress that earlier leaders stored for this job. It is zero unless the drain was resumed.
	previous directory.CopyProgress
	// maxInheritedBytes caps the bytes that are credited to earlier leaders. It is the amount that they reported as
	// copied, minus the copies that have been lost since.
	maxInheritedBytes int64
	// lastWorkAt is the time of the latest pass that had chunks to copy, or else of the first pass. confirmationWait
	// counts from it.
	lastWorkAt time.Time
}

// runDrain executes a drain job. It runs passes until nothing is left to copy or confirm, and then returns the
// result of checkSavedEnough. It returns an error earlier if the server cannot be drained or leaves, the job is
// cancelled, or ctx ends.
func runDrain(ctx context.Context, run *jobRun) error {
	c, release := newCopier(run)
	defer release()
	d := &drainRun{copier: c, samples: map[string]temporarySamples{}, previous: run.job.CopyProgress}
	c.updateProgress = d.updateProgress
	for _, unsaved := range d.previous.Unsaved {
		if unsaved.Reason == reasonEvicted {
			c.evicted = l1Totals{keys: unsaved.Keys, bytes: unsaved.Bytes}
		}
	}
	if err := d.checkDrainable(ctx); err != nil {
		return err
	}
	d.clearLeftoverStaging(ctx)
	for {
		if err := d.planPass(ctx); err != nil {
			return err
		}
		if !d.needsAnotherPass() {
			d.clearLeftoverStaging(ctx)
			d.confirmByTemporaryCount()
			d.updateProgress()
			return d.checkSavedEnough()
		}
		if err := d.saveProgress(ctx); err != nil {
			return err
		}
		if err := d.loadQueue(ctx); err != nil {
			return err
		}
		if d.hasDeferred && d.startedLoads == 0 {
			if err := d.sleep(ctx, idlePassDelay); err != nil {
				return err
			}
		}
	}
}

// checkDrainable waits for the drained server's first cache events, for up to firstEventsWait, or restoredServerWait
// after a restore from a backup. It sets d.server and d.ownStatus. It returns an error if the server belongs to a
// multi-node engine, has not registered since a restore, or has reported no events.
func (d *drainRun) checkDrainable(ctx context.Context) error {
	id := d.job.Server.ID
	if d.directory.MultiNode(id) {
		return multiNodeError(id)
	}
	for began := time.Now(); ; {
		if err := d.refresh(ctx); err != nil {
			return err
		}
		server, registered := d.directory.Server(id)
		// The registration's age depends on another replica's clock, so wait briefly in any case.
		waited := time.Since(began) >= firstEventsWait ||
			time.Since(began) >= directory.ReportLag && registrationAge(server) >= firstEventsWait
		if server.Unverified() {
			waited = time.Since(began) >= restoredServerWait
		}
		if registered && (waited || d.directory.IndexState(id) != directory.IndexUnknown) {
			d.server = server
			break
		}
		if err := d.sleep(ctx, jobPollInterval); err != nil {
			return err
		}
	}
	if d.server.Unverified() {
		return jobErrorf(causeNoReports, "MP server %s has not registered with this cluster since the restore of a "+
			"backup, so its contents are unknown; check that it is running and uses this cluster", Quote(id))
	}
	d.ownStatus = d.client.status(ctx, d.server)
	if d.directory.IndexState(id) == directory.IndexUnknown {
		return jobErrorf(causeNoReports, "MP server %s has reported no cache events, so its contents are unknown; "+
			"start it with --coordinator-event-reporting", Quote(id))
	}
	return nil
}

// planPass prepares the next pass. It requests the status of the drained server and its peers, waits for their cache
// events to arrive, and scans the directory for chunks without a durable copy elsewhere. It then sets the targets
// and queues the chunks for which no peer has a usable copy.
func (d *drainRun) planPass(ctx context.Context) error {
	servers := d.selectPeers()
	if server, registered := d.directory.Server(d.job.Server.ID); registered {
		d.server = server
	}
	probed := append(slices.Clone(servers), d.server)
	before := map[string]directory.Standing{}
	for _, server := range probed {
		before[server.ID] = d.directory.Standing(server.ID)
	}
	statuses := d.fetchStatuses(ctx, probed)
	d.ownStatus = statuses[d.server.ID]

	// After this pause, the directory reflects everything that happened before the statuses were taken.
	if err := d.sleep(ctx, directory.ReportLag); err != nil {
		return err
	}
	// The L1 of an expired server is hidden, which would look as if there were nothing to save.
	if err := d.awaitRegistered(ctx); err != nil {
		return err
	}

	scope := d.scope()
	indexed := d.indexedL1()
	peers := map[string]*peer{}
	for _, server := range servers {
		p := d.assessPeer(server.ID, before[server.ID], statuses[server.ID], indexed[server.ID])
		peers[server.ID] = &p
		d.samples[server.ID] = d.samples[server.ID].add(&p.status)
		scope.Servers[server.ID] = p.adjustTrust(scope.Servers[server.ID])
	}
	d.peers = peers
	d.assessIndex(before[d.server.ID], indexed[d.server.ID])
	d.scan(chunks.WithoutDurableCopy, scope)
	d.setTargets(servers, statuses)
	for _, t := range d.targets {
		t.standing = d.peers[t.ID].standing
	}

	toLoad := d.classify()
	return d.plan(ctx, toLoad, d.orphanReason(toLoad))
}

// assessIndex sets progress.IndexIncomplete if the directory knows that events of the drained server were lost, or
// if the idle server counts more L1 keys than the directory lists. It estimates the missing amount in d.notIndexed.
// before is the server's standing before its status was requested, and indexed is the directory's total for its L1.
func (d *drainRun) assessIndex(before directory.Standing, indexed l1Totals) {
	status := &d.ownStatus
	idle := d.directory.Standing(d.server.ID).Position == before.Position
	surplus := status.residentKeys - max(status.temporaryKeys, 0) - indexed.keys
	hasSurplus := status.residentKeys > 0 && surplus > 0
	d.progress.IndexIncomplete = d.directory.IndexState(d.server.ID) == directory.IndexIncomplete || idle && hasSurplus

	d.notIndexed = l1Totals{}
	if d.progress.IndexIncomplete && hasSurplus {
		bytes := float64(status.usedBytes) * float64(surplus) / float64(status.residentKeys)
		d.notIndexed = l1Totals{keys: surplus, bytes: max(int64(bytes), 1)}
	}
}

// classify re-evaluates the peer copy of every wanted chunk, and starts observing the copies that the scan has
// found. It returns the scanned chunks without a usable copy, which need a prefetch. In the first pass it also
// computes maxInheritedBytes.
func (d *drainRun) classify() (toLoad []*wantedChunk) {
	now := time.Now()
	d.applyDeletes()
	for _, w := range d.wanted {
		if w.lastPass != d.pass {
			d.confirmCopy(w, now)
		}
	}
	var withoutHolder int64
	for _, w := range d.scanned {
		d.confirmCopy(w, now)
		if holder := d.peers[w.Holder]; holder != nil && d.prefersHolder(w, holder) {
			w.dropCopy()
			w.copy = observeCopy(w.Holder, holder.status.temporaryKeys)
			d.confirmCopy(w, now)
		}
		if w.Holder == "" {
			w.unique = true
			withoutHolder = addBytes(withoutHolder, w.Bytes())
		}
		if w.copy == nil {
			toLoad = append(toLoad, w)
		}
	}

	if d.pass == 1 {
		// Chunks without a holder, beyond those that the earlier leaders had not copied, were lost since.
		notCopied := d.previous.AtRiskBytes() - (d.previous.ReportedBytes - d.previous.SavedBytes) - d.evicted.bytes
		d.maxInheritedBytes = max(d.previous.ReportedBytes-max(withoutHolder-notCopied, 0), 0)
	}
	return toLoad
}

// prefersHolder reports whether the drain should rely on the copy of chunk w on holder, the peer on which the scan
// found it. That is the case if the drain has no copy yet. It is also the case if the current copy is unconfirmed
// and on a server that may have temporary keys, while holder is in state CopyConfirmed and has none.
func (d *drainRun) prefersHolder(w *wantedChunk, holder *peer) bool {
	if w.copy == nil {
		return true
	}
	current := d.peers[w.copy.server]
	return !w.confirmed && holder.standing.State == directory.CopyConfirmed &&
		holder.status.temporaryKeys == 0 && current.status.temporaryKeys != 0
}

// confirmCopy evaluates the peer copy that the drain relies on for a chunk, and sets w.reported and w.confirmed. A
// confirmed copy is added to the copied bytes. A copy that may be temporary is kept for later evaluation. Any other
// copy, and one that the directory no longer lists, is dropped so that the chunk is loaded again.
func (d *drainRun) confirmCopy(w *wantedChunk, now time.Time) {
	if w.copy == nil {
		return
	}
	holder := d.peers[w.copy.server]
	if holder == nil || !d.inL1At(w.copy.server, w) {
		w.dropCopy()
		return
	}
	name := chunkName{space: w.Family.Space(), hash: w.Hash}
	if d.deletes.wasRepaired(serverChunk{server: w.copy.server, chunkName: name}) {
		w.copy.evidence.NewCopy = false
	}
	switch w.copy.confirm(holder.standing, d.samples[w.copy.server], now) {
	case directory.CopyConfirmed, directory.CopyPresumed:
		w.reported = true
		w.confirmed = true
		d.countCopied(w)
	case directory.CopyMaybeTemporary:
		w.reported = true
		w.confirmed = false
	default:
		w.dropCopy()
	}
}

// orphanReason returns the reason to report for chunks whose token IDs are unknown. It is reasonNoTokens if the
// drained server uses a transfer mode without token IDs, or if it has sent none and no chunk in toLoad has any.
// Otherwise it is reasonTokensForgotten.
func (d *drainRun) orphanReason(toLoad []*wantedChunk) string {
	if d.ownStatus.noTokenIDs {
		return reasonNoTokens
	}
	if d.directory.SentTokenIDs(d.server.ID) {
		return reasonTokensForgotten
	}
	hasTokens := func(w *wantedChunk) bool {
		_, known := d.directory.Prefixes().Lookup([]byte(w.Hash))
		return known
	}
	if slices.ContainsFunc(toLoad, hasTokens) {
		return reasonTokensForgotten
	}
	return reasonNoTokens
}

// needsAnotherPass reports whether the drain must continue. It must while there are chunks to copy. It must also,
// for up to confirmationWait afterwards, while a copy is unconfirmed or a move to the drained server may delete its
// source's copy. Call it exactly once per pass, because it updates lastWorkAt and calls hasWork.
func (d *drainRun) needsAnotherPass() bool {
	hasWork := d.hasWork()
	if hasWork || d.lastWorkAt.IsZero() {
		d.lastWorkAt = time.Now()
	}
	if hasWork {
		return true
	}
	awaitsConfirmation := slices.ContainsFunc(d.scanned, func(w *wantedChunk) bool {
		return w.copy != nil && !w.confirmed && d.foundBeforeConvergence(w)
	})
	return (awaitsConfirmation || d.hasIncomingMoveDelete()) && time.Since(d.lastWorkAt) < confirmationWait
}

// hasIncomingMoveDelete reports whether a move whose target is the drained server is deleting from its source, or
// has done so too recently for the directory to show it. The source's copy then seems to be a second copy but is
// about to disappear. A move that has not claimed its source when the drain starts fails instead.
func (d *drainRun) hasIncomingMoveDelete() bool {
	recently := nowMicros() - registry.Micros(2*directory.ReportLag/time.Microsecond)
	deletes := func(j *directory.Job) bool {
		return j.Move.Target.ID == d.server.ID && (j.Running() && j.MoveProgress.ClaimsSource ||
			j.MoveProgress.DeleteStarted && j.Result.Finished > recently)
	}
	if len(d.directory.NewestJobs(deletes, 1)) > 0 {
		return true
	}
	return slices.ContainsFunc(d.jobsInMemory(), func(j directory.Job) bool { return deletes(&j) })
}

// confirmByTemporaryCount runs at the end of a drain and confirms copies that could still be temporary. A peer that
// reports n temporary keys cannot have more than n temporary keys among these copies. So chunks that add up to n
// keys stay unconfirmed on each peer, and the rest count as confirmed and copied. Peers without a recent enough
// count are left out.
func (d *drainRun) confirmByTemporaryCount() {
	suspected := map[string]int64{}                   // server ID -> keys that stay unconfirmed
	for _, loadedByJob := range []bool{false, true} { // The job's own copies are the least likely ones.
		for _, w := range d.scanned {
			if w.copy == nil || w.confirmed || w.copy.evidence.NewCopy != loadedByJob {
				continue
			}
			status := &d.peers[w.copy.server].status
			if status.temporaryKeys == directory.UnknownCount || status.requested.Before(w.copy.since) {
				continue
			}
			if suspected[w.copy.server] < status.temporaryKeys {
				suspected[w.copy.server] += w.Keys()
			} else {
				w.confirmed = true
				d.countCopied(w)
			}
		}
	}
}

// updateProgress recomputes the job's saved, reported, remaining and unsaved bytes from the state of the wanted
// chunks. It changes only the working copy of the job, and does nothing before the first scan.
func (d *drainRun) updateProgress() {
	if d.pass == 0 {
		return
	}
	unsaved := unsavedTotals{}
	left := addBytes(0, d.omittedBytes)
	var saved, reported, inheritedSaved, inheritedReported int64
	for _, w := range d.wanted {
		// A chunk that had a copy in the first pass may have been saved by an earlier leader.
		inherited := w.firstPass == 1 && !w.unique
		switch {
		case w.reported && w.unique:
			reported = addBytes(reported, w.Bytes())
		case w.reported && inherited:
			inheritedReported = addBytes(inheritedReported, w.Bytes())
		}
		switch {
		case w.confirmed && w.unique:
			saved = addBytes(saved, w.Bytes())
		case w.confirmed && inherited:
			inheritedSaved = addBytes(inheritedSaved, w.Bytes())
		case w.confirmed, w.ignored, w.lastPass != d.pass:
		case w.skipReason != "":
			unsaved.add(w.skipReason, w.Keys(), w.Bytes())
		case w.reported:
			unsaved.add(reasonUnconfirmed, w.Keys(), w.Bytes())
		default:
			left = addBytes(left, w.Bytes())
		}
	}
	if d.notIndexed.keys > 0 {
		unsaved.add(reasonNotIndexed, d.notIndexed.keys, d.notIndexed.bytes)
	}
	if d.evicted.keys > 0 {
		unsaved.add(reasonEvicted, d.evicted.keys, d.evicted.bytes)
	}
	d.progress.Surveyed = true
	d.progress.SavedBytes = saved + min(d.maxInheritedBytes, inheritedSaved)
	d.progress.ReportedBytes = reported + min(d.maxInheritedBytes, inheritedReported)
	d.progress.LeftBytes = left
	d.progress.Unsaved = unsaved.sorted()
}

// checkSavedEnough decides the outcome of a drain that has nothing left to copy. The drain fails with
// causeNothingCopied if it saved no bytes although chunks were at risk, not counting those that the server evicted
// itself. It fails with causeBelowMinSaved if the saved fraction is below the requested minimum. Otherwise the
// result is nil, even if some chunks are unsaved.
func (d *drainRun) checkSavedEnough() error {
	fraction := d.progress.SavedFraction()
	minimum := float64(d.job.Copy.MinSavedPPM) / 1e6
	switch {
	case d.progress.AtRiskBytes() > d.evicted.bytes && d.progress.SavedBytes == 0:
		return jobErrorf(causeNothingCopied, "none of the chunks that only MP server %s holds could be saved",
			Quote(d.server.ID))
	case fraction < minimum:
		return jobErrorf(causeBelowMinSaved, "the saved fraction %.4g is below the required minimum of %.4g",
			fraction, minimum)
	}
	return nil
}
