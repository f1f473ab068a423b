package jobs

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
)

// This file decides whether a drain has succeeded. Its result must never be better than the evidence.

// sourceIndex is what the latest pass has concluded about the index of the drained server.
type sourceIndex struct {
	// behind is true if reports from before the drain are still on their way.
	behind bool
	// unverified is true if no report has shown yet that all earlier ones have arrived.
	unverified bool
	// caughtUp is true if the index has everything from before the drain.
	caughtUp bool
	// idle is true if the server has been silent, and its key count agrees with the index.
	idle bool
	// hadGap is true if any pass has found that the server had lost events.
	hadGap bool
	// mayHideChunks is true if the previous pass may have missed chunks from before the drain.
	mayHideChunks bool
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
	id := d.server.ID
	source := &d.source
	stream := d.streams.judge(id)
	state := stream.State()
	coversStart := stream.Covers(d.startedAt)
	hasMinimum := d.job.Copy.MinSavedPPM != 0
	wasBehind := source.behind
	wasCaughtUp := source.caughtUp
	// Without a minimum, equal key counts are enough, as long as the reports that follow are timely and have no gap.
	wasIdle := source.idle && !hasMinimum && stream.Timed() && !stream.WasDelayed()

	// Have all reports from before the drain arrived? They can be held up by a backlog on the server, or in Kafka.
	source.unverified = !coversStart && !d.hasNothingToLose()
	hasBacklog := !coversStart && (state == evidence.Delayed || stream.WasDelayed())
	source.behind = hasBacklog || (source.unverified && d.eventsBlocked(d.startedAt))
	// A server that is reporting covers the start of the drain with one of its next reports.
	expectsReport := source.unverified && state == evidence.Current
	source.unsettled = source.behind || stream.Tentative() || expectsReport

	// Have any reports been lost?
	hasGap := d.Directory.IndexState(id) != directory.IndexComplete
	source.hadGap = source.hadGap || hasGap
	// The repair of a silent server's index relies on key counts too, and only a drain with a minimum verifies it.
	repairUnproven := source.hadGap && source.unverified && !hasMinimum
	mayLackEvents := state == evidence.Unknown || stream.Incomplete() || hasGap || repairUnproven
	d.progress.IndexIncomplete = source.behind || mayLackEvents

	source.caughtUp = !source.unverified && !d.progress.IndexIncomplete
	source.idle = state == evidence.Idle && stream.Counted() && !d.progress.IndexIncomplete
	previousPassSawAll := wasCaughtUp || wasIdle
	source.mayHideChunks = !source.caughtUp || !previousPassSawAll
	justCaughtUp := source.caughtUp && !wasCaughtUp
	if wasBehind || source.behind || justCaughtUp {
		d.previousNewBytes = 0 // The drain must not converge before it has tried to copy the chunks that arrive late.
	}
	source.notIndexed = d.estimateNotIndexed()
}

// estimateNotIndexed returns the permanent keys that the drained server has in L1 beyond those that an incomplete index
// lists. It assumes that they have the mean size of the server's keys.
func (d *drain) estimateNotIndexed() totals {
	status := &d.ownStatus
	surplus := status.ResidentKeys - max(status.TemporaryKeys, 0) - d.Directory.Chunks().L1Keys(d.server.ID)
	if !d.progress.IndexIncomplete || surplus <= 0 {
		return totals{}
	}
	bytes := float64(status.UsedBytes) * float64(surplus) / float64(status.ResidentKeys)
	return totals{keys: surplus, bytes: max(int64(bytes), 1)}
}

// hasNothingToLose reports whether the drain needs no report to know that its server has nothing at risk. The server
// counts its L1 itself, but only events show what a private L2 holds, and the last of them may have been lost.
func (d *drain) hasNothingToLose() bool {
	isAtRisk := func(pool directory.Pool) bool {
		survives := d.progress.Account.Restart && l2type.Of(pool.Backend).Restart == l2type.Persistent
		return pool.Instance == d.server.ID && !survives
	}
	return d.ownStatus.ResidentKeys == 0 && !slices.ContainsFunc(d.Directory.Pools(), isAtRisk)
}

// conclude completes the account of a drain that has nothing left to do, and returns its verdict.
func (d *drain) conclude() error {
	d.confirmByTemporaryCount()
	d.updateProgress()
	d.listAccount()
	return d.verdict()
}

// verdict returns why the drain has failed, or nil.
func (d *drain) verdict() error {
	job := &d.job
	fraction := d.progress.SavedFraction()
	switch {
	case d.progress.TotalBytes() > unsavedBytes(d.progress, reasonEvicted) && d.progress.SavedBytes == 0:
		return errorf(CauseNothingCopied, "none of the chunks that only MP server %s holds could be saved%s",
			Quote(d.server.ID), d.tokenHint())
	case minimumOf(job) == 0 || fraction < minimumOf(job):
		// The remaining cases only question a result that seems to satisfy a minimum.
	case d.source.behind:
		return unverifiable(job, "has events that arrive late; drain it again when its agent or Kafka has caught up")
	case !d.ownStatus.Reachable:
		return unverifiable(job, "does not respond on its HTTP port")
	case d.source.unverified && !d.progress.IndexIncomplete:
		return unverifiable(job, "is idle and could not be made to report, so its last events may have been lost; "+
			"drain it while its engine is connected, or without a minimum")
	}
	return checkMinimum(job, fraction, d.progress.IndexIncomplete)
}

// minimumOf returns the saved fraction that a drain requires.
func minimumOf(drain *directory.Job) float64 { return float64(drain.Copy.MinSavedPPM) / 1e6 }

// checkMinimum returns why a saved fraction does not satisfy a drain's minimum, or nil.
func checkMinimum(drain *directory.Job, fraction float64, indexIncomplete bool) error {
	switch minimum := minimumOf(drain); {
	case fraction < minimum:
		return errorf(CauseBelowMinSaved, "the saved fraction %.4g is below the required minimum of %.4g",
			fraction, minimum)
	case minimum > 0 && indexIncomplete:
		return unverifiable(drain, "has lost events, so it may hold chunks that were not copied")
	}
	return nil
}

func unverifiable(drain *directory.Job, why string) error {
	return errorf(CauseBelowMinSaved, "the required minimum of %.4g cannot be verified: MP server %s %s",
		minimumOf(drain), Quote(drain.Server.ID), why)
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
