package jobs

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/evidence"
)

// This file computes a drain's progress and its result, neither of which may be better than the evidence.

// sourceIndex is what the latest pass has concluded about the index of the drained server.
type sourceIndex struct {
	// behind is true if reports from before the drain are still on their way.
	behind bool
	// unverified is true if no report has shown yet that all earlier ones have arrived.
	unverified bool
	// unsettled is true if another pass may change these conclusions.
	unsettled bool
	// notIndexed estimates what the server holds beyond what the directory lists.
	notIndexed totals
	// probes counts the passes that have tried to make the server report.
	probes int
}

// assessSource decides whether the index of the drained server is incomplete. A steady backlog is acceptable once it
// has delivered everything from before the drain.
func (d *drain) assessSource() {
	id, status, source := d.server.ID, &d.ownStatus, &d.source
	stream := d.streams.judge(id)
	state, covered := stream.State(), stream.Covers(d.startedAt)

	wasBehind := source.behind
	source.behind = !covered && (state == evidence.Delayed || stream.WasDelayed())
	if wasBehind || source.behind {
		d.previousNewBytes = 0 // The chunks that this pass finds may predate the drain, so it must not converge.
	}
	source.unverified = !covered && !d.holdsNothing()
	// A server that is reporting covers the start of the drain with one of its next reports.
	source.unsettled = source.behind || stream.Tentative() || source.unverified && state == evidence.Current
	d.progress.IndexIncomplete = source.behind || state == evidence.Unknown || stream.Incomplete() ||
		d.Directory.IndexState(id) != directory.IndexComplete

	source.notIndexed = totals{}
	surplus := status.ResidentKeys - max(status.TemporaryKeys, 0) - d.Directory.Chunks().L1Keys(id)
	if d.progress.IndexIncomplete && surplus > 0 {
		bytes := float64(status.UsedBytes) * float64(surplus) / float64(status.ResidentKeys)
		source.notIndexed = totals{keys: surplus, bytes: max(int64(bytes), 1)}
	}
}

// holdsNothing reports whether the drained server's L1 is empty by its own count, and it has no known private L2.
func (d *drain) holdsNothing() bool {
	return d.ownStatus.ResidentKeys == 0 &&
		!slices.ContainsFunc(d.Directory.Chunks().StorageUsage(), func(usage chunks.Usage) bool {
			return usage.Instance == d.server.ID && !usage.Shared && usage.Keys > 0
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
		d.finish(errorf(CauseNothingCopied, "none of the chunks that only MP server %s holds could be saved%s",
			Quote(d.server.ID), d.tokenHint()))
	case fraction < minimum:
		d.finish(errorf(CauseBelowMinSaved, "the saved fraction %.4g is below the required minimum of %.4g",
			fraction, minimum))
	case minimum > 0 && d.source.behind:
		d.finish(errorf(CauseBelowMinSaved, "the required minimum of %.4g cannot be verified: the events of MP server "+
			"%s arrive late; drain it again when its relay or Kafka has caught up", minimum, Quote(d.server.ID)))
	case minimum > 0 && !d.ownStatus.Reachable:
		d.finish(errorf(CauseBelowMinSaved, "the required minimum of %.4g cannot be verified: MP server %s does not "+
			"respond on its HTTP port", minimum, Quote(d.server.ID)))
	case minimum > 0 && d.progress.IndexIncomplete:
		d.finish(errorf(CauseBelowMinSaved, "events of MP server %s were lost, so it may hold chunks that were not "+
			"copied, and the required minimum of %.4g cannot be verified", Quote(d.server.ID), minimum))
	case minimum > 0 && d.source.unverified:
		d.finish(errorf(CauseBelowMinSaved, "the required minimum of %.4g cannot be verified: MP server %s is idle "+
			"and did not report when asked, so its last events may have been lost; drain it while its engine is "+
			"connected, or without a minimum", minimum, Quote(d.server.ID)))
	default:
		d.finish(nil)
	}
}

// tokenHint returns an addition to a failure message if the drained server reports no token IDs, and otherwise "".
func (d *drain) tokenHint() string {
	if !d.omitsTokenIDs() {
		return ""
	}
	return "; it reports no token IDs, as in the transfer mode engine_driven, so only the prompts that kvctrl has " +
		"seen in a query or a pin can be copied"
}

// omitsTokenIDs reports whether the drained server's status or its events show that it reports no token IDs.
func (d *drain) omitsTokenIDs() bool {
	return d.ownStatus.NoTokenIDs || d.Directory.OmitsTokenIDs(d.server.ID)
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
			holder := d.peers[w.copy.server]
			status := &holder.status
			if !holder.current || status.TemporaryKeys == directory.UnknownCount ||
				status.Requested.Before(w.copy.since) {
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
		case w.state == chunkReported && d.peers[w.copy.server].delayed:
			unsaved.add(reasonReportsDelayed, w.Keys(), w.Bytes())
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
	unsaved.add(ReasonNotIndexed, d.source.notIndexed.keys, d.source.notIndexed.bytes)
	unsaved.add(ReasonEvicted, d.evicted.keys, d.evicted.bytes)
	d.progress.Surveyed = true
	d.progress.SavedBytes = own.saved + min(d.maxInheritedBytes, inherited.saved)
	d.progress.ReportedBytes = own.reported + min(d.maxInheritedBytes, inherited.reported)
	d.progress.LeftBytes = left
	d.progress.Unsaved = unsaved.sorted()
}
