package jobs

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// This file computes a drain's progress and its result, neither of which may be better than the evidence.

// maxReportRequests is how many passes try to make an idle server report before the drain gives up.
const maxReportRequests = 5

// indexCheck is what a drain knows about the completeness of its server's index. A lost report leaves no gap until the
// server reports again, and a drained server is often idle.
type indexCheck struct {
	// mismatches counts the consecutive comparisons in which the idle server's key count differed from the directory's.
	mismatches int
	// failedSamples counts the consecutive passes in which the server did not respond.
	failedSamples int
	// comparedInPass is the latest pass in which the counts were compared, or 0.
	comparedInPass int
	// idleAt is the position of the server's event stream when it was first found idle, or nil.
	idleAt *directory.StreamPosition
	// unverified is true while the server is idle at that position, so that its last report may have been lost.
	unverified bool
	// reportRequests counts the passes that have tried to make it report.
	reportRequests int
	// notIndexed estimates what the server holds beyond what the directory lists.
	notIndexed totals
	backlog    backlogCheck
}

// backlogCheck detects that a relay or Kafka is still delivering reports from before the drain, which leaves no gap.
// All of its times come from the server's own clock.
type backlogCheck struct {
	// sampledAt is the time in the server's first status, and position is where its stream was before that.
	sampledAt time.Time
	position  directory.StreamPosition
	// seen is true once a report has arrived late, and pending while none from after sampledAt has followed.
	seen, pending bool
}

// update takes the position of the stream before and after a status, and the time of the latest report, or 0.
func (b *backlogCheck) update(status *plan.Status, before, after directory.StreamPosition, sent registry.Micros) {
	// A clock that was set back would otherwise keep the reports behind sampledAt.
	if now := status.ServerTime; !now.IsZero() && (b.sampledAt.IsZero() || now.Before(b.sampledAt)) {
		b.sampledAt, b.position = now, before
	}
	if b.sampledAt.IsZero() || sent == 0 {
		return
	}
	age := b.sampledAt.Sub(time.UnixMicro(int64(sent)))
	b.seen = b.seen || after != b.position && age > directory.ReportLag/2
	b.pending = b.seen && age > -plan.ServerTimeError
}

// assessIndex decides whether the index of the drained server is incomplete. Any difference between the counts shows
// that, because lost deletes hide lost stores. before is the server's standing before its status was requested.
func (d *drain) assessIndex(before directory.Standing, indexed totals) {
	status, check := &d.ownStatus, &d.index
	position := d.Directory.Standing(d.server.ID).Position
	idle := position == before.Position
	if idle && check.idleAt == nil {
		check.idleAt = &position
	}
	check.unverified = idle && position == *check.idleAt && !d.holdsNothing()
	if idle && status.ResidentKeys != directory.UnknownCount {
		check.comparedInPass = d.pass + 1
		if check.mismatches++; status.ResidentKeys == indexed.keys {
			check.mismatches = 0
		}
	} else if !idle && check.mismatches == 1 {
		check.mismatches = 0 // The report was late, or its loss now shows as a gap.
	}
	hadBacklog := check.backlog.pending
	check.backlog.update(status, before.Position, position, d.reportTimes()[d.server.ID])
	if hadBacklog || check.backlog.pending {
		d.previousNewBytes = 0 // The chunks that this pass finds may predate the drain, so it must not converge.
	}
	if hadBacklog && !check.backlog.pending {
		check.reportRequests = 0 // The drain may still have to verify the last report.
	}
	// A server that cannot be reached has probably lost its reports too.
	if check.failedSamples++; status.Reachable {
		check.failedSamples = 0
	}
	d.progress.IndexIncomplete = check.mismatches > 0 || check.failedSamples > 0 || check.backlog.pending ||
		d.Directory.IndexState(d.server.ID) != directory.IndexComplete

	check.notIndexed = totals{}
	surplus := status.ResidentKeys - max(status.TemporaryKeys, 0) - indexed.keys
	if d.progress.IndexIncomplete && surplus > 0 {
		bytes := float64(status.UsedBytes) * float64(surplus) / float64(status.ResidentKeys)
		check.notIndexed = totals{keys: surplus, bytes: max(int64(bytes), 1)}
	}
}

// holdsNothing reports whether the drained server's L1 is empty by its own count, and it has no known private L2.
func (d *drain) holdsNothing() bool {
	return d.ownStatus.ResidentKeys == 0 &&
		!slices.ContainsFunc(d.Directory.Chunks().StorageUsage(), func(usage chunks.Usage) bool {
			return usage.Instance == d.server.ID && !usage.Shared && usage.Keys > 0
		})
}

// indexUnsettled reports whether another pass may change the assessment of the index. One mismatch may be a late
// report, and one failed sample a lost request. A backlog may still arrive, and may delay a requested report too.
func (d *drain) indexUnsettled() bool {
	check := &d.index
	awaitsLateReport := check.backlog.seen && check.unverified && check.reportRequests > 0
	return check.mismatches == 1 && check.comparedInPass == d.pass || check.failedSamples == 1 ||
		check.backlog.pending || awaitsLateReport
}

// needsReport reports whether the drain should ask for a report before it judges a minimum saved fraction. Equal key
// counts are not enough, because a lost report may hold as many stores as deletes.
func (d *drain) needsReport() bool {
	if d.index.backlog.pending { // Only a new report shows that the backlog has ended.
		return d.index.reportRequests < maxReportRequests
	}
	return d.job.Copy.MinSavedPPM > 0 && d.index.unverified && !d.progress.IndexIncomplete &&
		d.index.reportRequests < maxReportRequests
}

// provokeReport has the drained server prefetch a prompt that it holds, if needsReport is true. The sequence number of
// the resulting access event reveals lost reports. The next pass checks that the event has arrived.
func (d *drain) provokeReport(then func()) {
	if !d.needsReport() {
		then()
		return
	}
	d.index.reportRequests++
	// If the first attempt has failed, only other replicas may have the token IDs.
	resolve := &plan.ResolveParents{Fetch: d.index.reportRequests == 2}
	d.Do(resolve, func() {
		if resolve.Err != nil {
			d.stop(resolve.Err)
			return
		}
		const prompts = 3 // The server may have evicted one without our knowledge.
		prefixes := d.prefixesInL1(d.server.ID, withoutWindow(d.scope), byValue, nil)
		d.touch(d.server, prefixes[:min(len(prefixes), prompts)], shortPrefetchTimeout, func([]*prefix) { then() })
	})
}

// conclude stores the result of a drain that has nothing left to do.
func (d *drain) conclude() {
	if err := d.refresh(); err != nil {
		d.stop(err)
		return
	}
	d.confirmByTemporaryCount()
	d.updateProgress()
	fraction, minimum := d.progress.SavedFraction(), float64(d.job.Copy.MinSavedPPM)/1e6
	switch {
	case d.progress.AtRiskBytes() > d.evicted.bytes && d.progress.SavedBytes == 0:
		d.finish(errorf(CauseNothingCopied, "none of the chunks that only MP server %s holds could be saved",
			Quote(d.server.ID)))
	case fraction < minimum:
		d.finish(errorf(CauseBelowMinSaved, "the saved fraction %.4g is below the required minimum of %.4g",
			fraction, minimum))
	case minimum > 0 && d.index.backlog.pending:
		d.finish(errorf(CauseBelowMinSaved, "the required minimum of %.4g cannot be verified: the events of MP server "+
			"%s arrive late; drain it again when its relay or Kafka has caught up", minimum, Quote(d.server.ID)))
	case minimum > 0 && d.progress.IndexIncomplete:
		d.finish(errorf(CauseBelowMinSaved, "events of MP server %s were lost, so it may hold chunks that were not "+
			"copied, and the required minimum of %.4g cannot be verified", Quote(d.server.ID), minimum))
	case minimum > 0 && d.index.unverified:
		d.finish(errorf(CauseBelowMinSaved, "the required minimum of %.4g cannot be verified: MP server %s is idle "+
			"and did not report when asked, so its last events may have been lost; drain it while its engine is "+
			"connected, or without a minimum", minimum, Quote(d.server.ID)))
	default:
		d.finish(nil)
	}
}

// confirmByTemporaryCount confirms copies that could still be temporary. A peer that reports n temporary keys cannot
// have more than n among these copies, so n keys stay unconfirmed on each peer, and the rest count as confirmed.
func (d *drain) confirmByTemporaryCount() {
	suspected := map[string]int64{}                   // server ID -> keys that stay unconfirmed
	for _, loadedByJob := range []bool{false, true} { // The job's own copies are the least likely ones.
		for _, w := range d.scanned {
			if w.state != chunkReported || w.copy.evidence.NewCopy != loadedByJob {
				continue
			}
			status := &d.peers[w.copy.server].status
			if status.TemporaryKeys == directory.UnknownCount || status.Requested.Before(w.copy.since) {
				continue
			}
			if suspected[w.copy.server] < status.TemporaryKeys {
				suspected[w.copy.server] += w.Keys()
			} else {
				w.state = chunkConfirmed
				d.countCopied(w)
			}
		}
	}
}

// updateProgress recomputes the job's progress from the states of the chunks.
func (d *drain) updateProgress() {
	if d.pass == 0 {
		return
	}
	unsaved := unsavedTotals{}
	var left int64
	var own, inherited struct{ reported, saved int64 }
	for w := range d.tracked() {
		// A chunk that had a copy in the first pass may have been saved by an earlier leader.
		if sum := &own; w.state >= chunkReported && (w.credit != creditNone || w.firstPass == 1) {
			if w.credit == creditNone {
				sum = &inherited
			}
			sum.reported = addBytes(sum.reported, w.Bytes())
			if w.state == chunkConfirmed {
				sum.saved = addBytes(sum.saved, w.Bytes())
			}
		}
		switch {
		case w.state == chunkConfirmed, w.state == chunkIgnored, w.lastPass != d.pass:
		case w.state == chunkSkipped:
			unsaved.add(w.skipReason, w.Keys(), w.Bytes())
		case w.state == chunkReported:
			unsaved.add(reasonUnconfirmed, w.Keys(), w.Bytes())
		default:
			left = addBytes(left, w.Bytes())
		}
	}
	if d.outOfRoom {
		unsaved.add(reasonNoRoom, d.omitted.keys, d.omitted.bytes)
	} else {
		left = addBytes(left, d.omitted.bytes)
	}
	unsaved.add(ReasonNotIndexed, d.index.notIndexed.keys, d.index.notIndexed.bytes)
	unsaved.add(ReasonEvicted, d.evicted.keys, d.evicted.bytes)
	d.progress.Surveyed = true
	d.progress.SavedBytes = own.saved + min(d.maxInheritedBytes, inherited.saved)
	d.progress.ReportedBytes = own.reported + min(d.maxInheritedBytes, inherited.reported)
	d.progress.LeftBytes = left
	d.progress.Unsaved = unsaved.sorted()
}
