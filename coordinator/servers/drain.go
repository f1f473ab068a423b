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

// drainRun copies the chunks that only one server holds to other servers. It ends when every chunk is
// confirmed elsewhere or given up, apart from the chunks that engines have stored in the last seconds.
//
// Concurrency: as for copier.
type drainRun struct {
	*copier
	server    directory.Server
	ownStatus serverStatus
	peers     map[string]*peer            // by server ID
	samples   map[string]temporarySamples // by server ID
	// notIndexed is what the server's L1 holds beyond what the directory lists, after lost events.
	notIndexed l1Totals

	// previous is the progress that earlier leaders recorded.
	previous directory.CopyProgress
	// carriedLimit is how many bytes at most the earlier leaders have saved and are still saved.
	carriedLimit int64
	// settlingSince is when the drain last had something to copy.
	settlingSince time.Time
}

func runDrain(ctx context.Context, run *jobRun) error {
	c, release := newCopier(run)
	defer release()
	d := &drainRun{copier: c, samples: map[string]temporarySamples{}, previous: run.job.CopyProgress}
	c.summarize = d.summarize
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
		if err := d.survey(ctx); err != nil {
			return err
		}
		if !d.needsAnotherPass() {
			d.clearLeftoverStaging(ctx)
			d.boundUnconfirmed()
			d.summarize()
			return d.verdict()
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

// checkDrainable returns an error if the directory does not know what the server holds, or if its chunks
// cannot be copied at all.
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

// survey begins a pass: it probes the servers, scans the directory, and queues the chunks that have no
// copy that is confirmed or may become so.
func (d *drainRun) survey(ctx context.Context) error {
	servers := d.selectPeers()
	if server, registered := d.directory.Server(d.job.Server.ID); registered {
		d.server = server
	}
	probed := append(slices.Clone(servers), d.server)
	before := map[string]directory.Standing{}
	for _, server := range probed {
		before[server.ID] = d.directory.Standing(server.ID)
	}
	statuses := d.probe(ctx, probed)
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
		scope.Servers[server.ID] = p.trust(scope.Servers[server.ID])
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

// assessIndex finds out whether the directory lacks some of the drained server's chunks.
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

// classify updates the evidence for every wanted chunk, and returns the chunks that need a prefetch.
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
		d.carriedLimit = max(d.previous.ReportedBytes-max(withoutHolder-notCopied, 0), 0)
	}
	return toLoad
}

// prefersHolder reports whether the drain should begin to observe a chunk's copy on the holder that the
// scan has found.
func (d *drainRun) prefersHolder(w *wantedChunk, holder *peer) bool {
	if w.copy == nil {
		return true
	}
	current := d.peers[w.copy.server]
	return !w.confirmed && holder.standing.State == directory.CopyConfirmed &&
		holder.status.temporaryKeys == 0 && current.status.temporaryKeys != 0
}

// confirmCopy evaluates the copy that the drain relies on for a chunk, and drops it if it cannot become
// confirmed by waiting.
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

// orphanReason returns the reason for giving up chunks whose token IDs are unknown.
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

// needsAnotherPass reports whether the drain can still copy or confirm something.
func (d *drainRun) needsAnotherPass() bool {
	hasWork := d.hasWork()
	if hasWork || d.settlingSince.IsZero() {
		d.settlingSince = time.Now()
	}
	if hasWork {
		return true
	}
	awaitsConfirmation := slices.ContainsFunc(d.scanned, func(w *wantedChunk) bool {
		return w.copy != nil && !w.confirmed && d.precedesConvergence(w)
	})
	return (awaitsConfirmation || d.receivesMove()) && time.Since(d.settlingSince) < confirmationWait
}

// receivesMove reports whether a move to the drained server may delete a copy that the directory still
// lists. A move that has not claimed its source when the drain starts fails instead.
func (d *drainRun) receivesMove() bool {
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

// boundUnconfirmed settles the copies that still may be temporary when the drain ends. A server that has
// n temporary keys cannot have more than n among these, so the others count as confirmed.
func (d *drainRun) boundUnconfirmed() {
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

// summarize updates the job's progress from the wanted chunks.
func (d *drainRun) summarize() {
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
	d.progress.SavedBytes = saved + min(d.carriedLimit, inheritedSaved)
	d.progress.ReportedBytes = reported + min(d.carriedLimit, inheritedReported)
	d.progress.LeftBytes = left
	d.progress.Unsaved = unsaved.sorted()
}

// verdict returns the error of a drain that has done what it could, or nil if the drain has succeeded.
func (d *drainRun) verdict() error {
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
