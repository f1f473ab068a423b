package jobs

import (
	"errors"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file decides what a failed load means for its prefix and for its target.

// handleFailure puts the prefix of a failed load back at the front of the queue, or gives up on it after its second
// failure. Failures that say nothing about the prefix do not count.
func (c *copier) handleFailure(l *load, err error) {
	t := l.target
	c.Logger.Debug("prefetch failed", "event_id", c.job.ID, "target", t.ID, "error", err)
	c.releaseRoom(l)

	failure := plan.FailureOf(err)
	requestFailed := failure != 0
	prefetchable, probed := c.prefetchable[l.last.Model]
	switch {
	case probed && !prefetchable, errors.Is(err, errNotStaged):
		// The cause is the model or the drained server, and has already been recorded.
	case plan.IsRejection(err, plan.NoLayout):
		engine := entryOf(c.engines, t.engine(l.last.engineKind))
		engine.missingAt = c.Now()
		engine.servesOtherModel = t.status.HasEngine
	case errors.Is(err, errPrefetchTimeout):
		c.handleTimeout(l)
	case errors.Is(err, errFoundNothing) && !l.staging.fellShort && c.peersMayBeMissing(t):
		t.paused[l.last.Model] = true
	case errors.Is(err, errTargetLeft), requestFailed && failure != plan.Rejected:
		c.countTargetFailure(l, true) // The target may be restarting.
	default:
		if !errors.Is(err, errFoundPart) && !l.staging.fellShort {
			c.countTargetFailure(l, requestFailed)
		}
		history := c.historyOf(l.prefix)
		if history.failedOn != "" {
			c.giveUp(l.prefix, c.blame(l, err))
			return
		}
		history.failedOn = t.ID
		history.failedInPass = c.pass
	}
	c.queue.prefixes = slices.Insert(c.queue.prefixes, 0, l.prefix)
}

// countTargetFailure counts a failed load against the target's engine. The target gets no more prefixes of the model
// in this pass if the request itself failed, or after every failuresBeforePause consecutive failures.
func (c *copier) countTargetFailure(l *load, requestFailed bool) {
	if l.target.paused[l.last.Model] {
		return // Loads that were in flight together count once.
	}
	engine := entryOf(c.engines, l.target.engine(l.last.engineKind))
	engine.failures++
	l.target.paused[l.last.Model] = requestFailed || engine.failures%failuresBeforePause == 0
}

// handleTimeout makes a target the last choice. If it was the only choice, and therefore had the long timeout, two
// timeouts in a row exclude it for the model.
func (c *copier) handleTimeout(l *load) {
	t := l.target
	if !t.history.stalled {
		c.Logger.Warn("prefetch timed out on an MP server; preferring other servers as copy targets",
			"event_id", c.job.ID, "target", t.ID)
	}
	t.history.stalled = true
	if !l.hasAlternative && !t.paused[l.last.Model] {
		entryOf(c.engines, t.engine(l.last.engineKind)).failures += failuresBeforeGivingUp / 2
		t.paused[l.last.Model] = true
	}
}

// blame returns the reason to report for a prefix that has failed twice. A model with several object groups of which
// no prefetch has found anything is assumed to use a sliding window.
func (c *copier) blame(l *load, err error) (reason string) {
	_, worked := c.prefetchable[l.last.Model]
	hasGroups := len(c.Directory.Chunks().GroupsOf(l.wanted[0].Family)) > 0
	switch {
	case hasGroups && !worked && errors.Is(err, errFoundNothing):
		c.prefetchable[l.last.Model] = false
		return reasonPrefetchUnsupported
	case errors.Is(err, errNotReported) && l.target.delayed:
		return reasonReportsDelayed
	case l.staging.fellShort:
		return reasonNotStaged
	}
	return reasonNotLoaded
}
