package jobs

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file decides what a pass of a drain has to copy, and whether the drain needs another one.

// confirmationWait is how long a drain that has nothing left to copy waits for copies to be confirmed.
const confirmationWait = time.Minute

// passPlan is what the scan of one pass has found.
type passPlan struct {
	// toLoad holds the chunks of which no peer has a usable copy.
	toLoad []*wantedChunk
	// movesSettled is false if the scan may have counted copies that a move is deleting.
	movesSettled bool
}

// planPass decides which servers the pass can trust, scans the directory for chunks without a durable copy elsewhere,
// and evaluates the copies that peers have of them.
func (d *drain) planPass(sample fleetSample) passPlan {
	d.enter(phasePlan)
	d.assessFleet(sample)
	movesSettled := !d.hasIncomingMoveDelete() // before the scan, which must reflect their deletes
	d.scan(d.candidates(d.scope), func(c *chunks.Candidate) bool {
		isValuable := c.Pinned || c.IdleMinutes <= d.scope.WindowMinutes || d.wasAtRisk(c)
		return isValuable && !isObsolete(d.Directory, &c.Family)
	})
	d.setTargets(sample.peers, sample.statuses)
	for _, t := range d.targets {
		t.standing = d.peers[t.ID].standing
		t.delayed = d.peers[t.ID].delayed
		if t.history.firstSeen.Equal(d.Now()) {
			t.history.busy = d.streams.tracker(t.ID).LastReport().After(sample.requested)
		}
	}
	return passPlan{toLoad: d.classify(), movesSettled: movesSettled}
}

// assessFleet judges the drained server and its peers, and limits the scope of the pass to the copies that it trusts.
func (d *drain) assessFleet(sample fleetSample) {
	previousScope, scope := d.scope, d.currentScope()
	peers := map[string]*peer{}
	for _, server := range sample.peers {
		p := d.assessPeer(server.ID, sample.statuses[server.ID])
		peers[server.ID] = p
		d.samples[server.ID] = d.samples[server.ID].add(&p.status)
		scope.Servers[server.ID] = p.adjustTrust(scope.Servers[server.ID])
	}
	d.peers = peers
	d.scope = scope
	d.assessSource()
	d.doubtPoolsOfDelayedServers()
	d.lostTrust = trustsFewerStores(d.scope, previousScope) || d.sourceIsDelayed()
}

// candidates yields the server's chunks of any age that have no durable copy. The server's own L2 does not count while
// its events are late, because it may have deleted the chunks.
func (d *drain) candidates(scope chunks.Scope) iter.Seq2[string, *chunks.Candidate] {
	own := []string{d.job.Server.ID}
	isKept := keptByServer(d.Directory, &d.job)
	delayed := d.sourceIsDelayed()
	var meanKeyBytes int64
	if status := &d.ownStatus; status.ResidentKeys > 0 {
		meanKeyBytes = max(status.UsedBytes, 0) / status.ResidentKeys
	}
	return func(yield func(string, *chunks.Candidate) bool) {
		for id, c := range d.Directory.Chunks().EachCandidate(own, chunks.WithoutDurableCopy, withoutWindow(scope)) {
			// A key that a repair has added may have no size, and must not weigh nothing in the account.
			c.BytesPerRank = cmp.Or(c.BytesPerRank, meanKeyBytes)
			if (delayed || !isKept(c)) && !yield(id, c) {
				return
			}
		}
	}
}

func (d *drain) sourceIsDelayed() bool { return d.streams.tracker(d.server.ID).Lags() }

// queueCopies finds out how much room the targets have, and queues the prefixes that cover the chunks in toLoad.
func (d *drain) queueCopies(t *plan.Task, toLoad []*wantedChunk) error {
	if len(toLoad) > 0 {
		d.surveyTargets()
	}
	return d.enqueue(t, toLoad, func() string { return d.whyNoTokens(toLoad) })
}

// whyNoTokens returns the reason to report for chunks whose token IDs are unknown.
func (d *drain) whyNoTokens(toLoad []*wantedChunk) (reason string) {
	hasTokens := func(w *wantedChunk) bool {
		_, known := d.Directory.Prefixes().Lookup([]byte(w.Hash))
		return known
	}
	if !d.omitsTokenIDs() && (d.Directory.SentTokenIDs(d.server.ID) || slices.ContainsFunc(toLoad, hasTokens)) {
		return reasonTokensForgotten
	}
	return reasonNoTokens
}

// needsAnotherPass reports whether there are chunks to copy. For up to confirmationWait after the last of them, it also
// returns true while the verdict is unsettled. Call it exactly once per pass.
func (d *drain) needsAnotherPass(movesSettled bool) bool {
	hasWork := d.hasWork()
	if hasWork || d.lastWorkAt.IsZero() {
		d.lastWorkAt = d.Now()
	}
	if hasWork && d.queuesFirstCopy() || d.lastFirstCopyAt.IsZero() {
		d.lastFirstCopyAt = d.Now()
	}
	unsettled := (!movesSettled || d.source.unsettled) && d.Since(d.lastWorkAt) < confirmationWait
	return hasWork || d.sourceNeedsProbe() || unsettled || d.awaitsConfirmation()
}

// queuesFirstCopy reports whether the pass has a chunk that the drain has not copied before.
func (d *drain) queuesFirstCopy() bool {
	return slices.ContainsFunc(d.queue.prefixes, func(p *prefix) bool {
		return slices.ContainsFunc(p.wanted, func(w *wantedChunk) bool { return w.credit != creditPaid })
	})
}

// awaitsConfirmation reports whether an unconfirmed copy is worth another pass. Replacing a copy does not extend the
// wait, because full peers evict further copies meanwhile.
func (d *drain) awaitsConfirmation() bool {
	isAwaited := func(w *wantedChunk) bool { return w.copy != nil && !w.isSaved() && d.foundBeforeConvergence(w) }
	return d.Since(d.lastFirstCopyAt) < confirmationWait &&
		(slices.ContainsFunc(d.scanned, isAwaited) || slices.ContainsFunc(d.departed, isAwaited))
}

// hasIncomingMoveDelete reports whether a move to the drained server is deleting from its source, or has done so too
// recently for the directory to show it. The source's copy then seems to be a second copy, but is about to disappear.
// A move that has not claimed its source when the drain starts fails instead.
func (d *drain) hasIncomingMoveDelete() (found bool) {
	found = d.noteIncomingMoves()
	for _, seenAt := range d.moveDeletes {
		found = found || d.Since(seenAt) < 2*directory.ReportLag
	}
	return found
}

// noteIncomingMoves starts the wait for each move to the drained server that has finished deleting from its source. It
// reports whether any is still doing so.
func (d *drain) noteIncomingMoves() (deleting bool) {
	incoming := func(j *directory.Job) bool {
		return j.Move.Target.ID == d.job.Server.ID && (j.MoveProgress.ClaimsSource || j.MoveProgress.DeleteStarted)
	}
	for _, j := range d.Directory.NewestJobs(incoming, 0) {
		if !incoming(&j) {
			continue
		}
		// The move's own timestamps may come from another leader's clock.
		if _, seen := d.moveDeletes[j.ID]; !seen && !j.Running() {
			d.moveDeletes[j.ID] = d.Now()
		}
		deleting = deleting || j.Running()
	}
	return deleting
}
