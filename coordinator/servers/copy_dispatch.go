package servers

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// This file sends the queued prefixes of a pass to their targets, and handles the outcomes.

const (
	// maxPassDuration is how long a pass starts new loads. The next pass sees how the fleet has changed.
	maxPassDuration = 5 * time.Minute
	// maxUnreported is the maximum number of finished loads that wait for their targets' store events. No new load
	// starts while this many are waiting.
	maxUnreported = 1024
	// maxStagingTimeouts is how many consecutive staging requests may time out before a drain skips the chunks that
	// are only in the drained server's L2. A staging request loads such chunks into that server's L1.
	maxStagingTimeouts = 2
)

// loadQueue executes one pass. It loads the queued prefixes concurrently, waits for the targets' store events, and
// stores the progress periodically and at the end. Prefixes that are deferred, or still queued after
// maxPassDuration, are left to the next pass. It returns an error if the job must stop.
func (c *copier) loadQueue(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	loadCtx, cancelLoads := context.WithCancel(ctx)
	defer cancelLoads()
	finished := make(chan *load, MaxRequests)
	ticker := time.NewTicker(jobPollInterval)
	defer ticker.Stop()

	c.startedLoads = 0
	c.hasDeferred = false
	for passEnd := time.Now().Add(maxPassDuration); ; {
		c.limiter.bytesPerSecond.Store(c.job.Copy.BytesPerSecond)
		if time.Now().After(passEnd) {
			c.queue = nil
		}
		for l := c.nextLoad(); l != nil; l = c.nextLoad() {
			c.inFlight.Add(1)
			running.Go(func() {
				c.runLoad(loadCtx, l)
				if l.needsStaging {
					c.unstage(ctx, l) // also if the job has been cancelled
				}
				finished <- l
			})
		}
		if len(c.queue) == 0 && c.inFlight.Load() == 0 && len(c.unreported) == 0 {
			return c.saveProgress(ctx)
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case l := <-finished:
			c.inFlight.Add(-1)
			c.handleFinished(l)
		case <-ticker.C:
			c.checkReports()
			c.startIndexRepairs(loadCtx, &running)
			if err := c.refresh(ctx); err != nil {
				c.updateProgress()
				return err
			}
			if c.progressDue() {
				if err := c.saveProgress(ctx); err != nil {
					return err
				}
			}
		}
	}
}

// nextLoad removes prefixes from the queue until one can be loaded, records that load as started and returns it.
// Prefixes that cannot be loaded are deferred or skipped. It returns nil if the queue is empty, a concurrency limit
// is reached, or a warm-up's server has no room. In the last case, once no load is running, it clears the queue.
func (c *copier) nextLoad() *load {
	maxInFlight := min(max(c.job.Copy.MaxRequests, 1), MaxRequests)
	for len(c.queue) > 0 && c.inFlight.Load() < maxInFlight && len(c.unreported) < maxUnreported {
		l := &load{prefix: c.queue[0]}
		reason := c.prepare(l)
		if reason == reasonNoRoom && !c.isDrain && c.inFlight.Load() > 0 {
			return nil // Keep the prefix queued: a running load that fails releases its reserved L1 bytes.
		}
		c.queue = c.queue[1:]
		switch {
		case reason == "":
			c.start(l)
			return l
		case reason == reasonDeferred:
			c.hasDeferred = true
		case reason == reasonNoRoom && !c.isDrain:
			c.queue = nil
			c.targetFull = !c.hasDeferred
		default:
			c.skip(l.prefix, reason)
		}
	}
	return nil
}

// prepare fills in a load's chunk hashes, target, token IDs and source, and decides whether the load needs staging.
// It returns "" if the load can start, reasonDeferred if a later pass should retry, and otherwise the reason for
// skipping the prefix.
func (c *copier) prepare(l *load) (reason string) {
	// Since the scan, the drained server may have evicted chunks to its own L2.
	leftL1 := func(w *wantedChunk) bool {
		onDisk := c.directory.Chunks().RanksAt(c.job.Server.ID, chunks.L2, w.Family, []byte(w.Hash))
		return w.Ranks&^onDisk == 0 && !c.inL1At(c.job.Server.ID, w)
	}
	l.needsStaging = l.needsStaging || c.isDrain && slices.ContainsFunc(l.wanted, leftL1)

	prefetchable, probed := c.prefetchable[l.last.Model]
	switch {
	case probed && !prefetchable:
		return reasonPrefetchUnsupported
	case l.needsStaging && c.stagingTimeouts >= maxStagingTimeouts:
		return reasonNotLoaded
	case c.successfulLoads[l.last] >= maxLoadsPerPrefix:
		return reasonUnconfirmed
	}
	var known bool
	if l.hashes, known = c.tokens.chain(l.last.hash); !known {
		return reasonTokensForgotten
	}
	if reason := c.chooseTarget(l); reason != "" {
		return reason
	}
	if l.tokens, known = c.tokens.tokenIDs(l.hashes); !known {
		return reasonTokensForgotten
	}
	l.source, _ = c.directory.Server(c.job.Server.ID)
	// The probe relies on the drained server having the prefix in L1.
	l.probeModel = !probed && c.isDrain && !l.needsStaging &&
		c.directory.IndexState(l.source.ID) == directory.IndexComplete && c.sourceHoldsPrefix(l)
	return ""
}

// sourceHoldsPrefix reports whether the directory lists the whole prefix in the drained server's L1.
func (c *copier) sourceHoldsPrefix(l *load) bool {
	for _, found := range c.directory.Chunks().Usable(l.prompt(), nil) {
		if found.Instance == l.source.ID {
			return found.L1 == len(l.hashes)
		}
	}
	return false
}

// start does the bookkeeping for a load that is about to run, and sends no request. It reserves the load's bytes on
// the target, assigns the chunks to the target, records which wanted chunks the target lacks, and registers the
// chunks for staging if needed.
func (c *copier) start(l *load) {
	c.startedLoads++
	l.target.assignedBytes += l.transferBytes
	for _, hash := range l.hashes {
		c.assignedTo[chunkRef{engineKind: l.last.engineKind, hash: hash}] = l.target
	}
	l.absentBefore = map[*wantedChunk]bool{}
	for _, w := range l.wanted {
		if !c.inL1At(l.target.ID, w) {
			l.absentBefore[w] = true
		}
	}
	if l.needsStaging {
		c.staging.add(c.directory.Chunks(), l)
	}
}

// handleFinished processes the result of a load whose goroutine has ended. A failed load goes to handleLoadFailure.
// For a successful load, it starts observing the target's copy of each wanted chunk, and adds the load to
// c.unreported to wait for the target's store events.
func (c *copier) handleFinished(l *load) {
	l.tokens = nil
	if l.modelProbed {
		c.prefetchable[l.last.Model] = !l.modelUnsupported
	}
	if l.err != nil {
		c.handleLoadFailure(l)
		return
	}
	c.prefetchable[l.last.Model] = true
	c.successfulLoads[l.last]++
	delete(c.stalled, l.target.ID)
	if l.needsStaging {
		c.stagingTimeouts = 0
	}

	c.applyDeletes() // Earlier deletes do not concern the copies that the prefetch has just found.
	for _, w := range l.wanted {
		w.dropCopy()
		w.copy = observeCopy(l.target.ID, l.target.status.temporaryKeys)
		w.copy.evidence.Prefetched = true
		w.copy.evidence.Epoch = l.target.standing.Epoch
		w.copy.evidence.NewCopy = l.absentBefore[w]
		w.unique = w.unique || l.absentBefore[w]
	}
	l.finishedAt = time.Now()
	c.unreported = append(c.unreported, l)
}

// checkReports removes from c.unreported each load whose outcome is now known, and cancels its index repair. A load
// succeeds when the directory lists all its wanted chunks in the target's L1. It fails if that takes longer than
// eventReportTimeout. If the target has deleted one of the chunks, the next pass retries the prefix.
func (c *copier) checkReports() {
	c.applyDeletes()
	c.unreported = slices.DeleteFunc(c.unreported, func(l *load) bool {
		switch {
		case slices.ContainsFunc(l.wanted, func(w *wantedChunk) bool { return w.copy == nil }):
			// The prefetch found a temporary copy, or the target has evicted it. The next pass retries.
			l.target.assignedBytes -= l.transferBytes
		case !slices.ContainsFunc(l.wanted, func(w *wantedChunk) bool { return !c.inL1At(l.target.ID, w) }):
			c.handleReported(l)
		case time.Since(l.finishedAt) > eventReportTimeout:
			for _, w := range l.wanted {
				w.dropCopy()
			}
			l.err = errNotReported
			c.handleLoadFailure(l)
		default:
			return false
		}
		if l.cancelRepair != nil {
			l.cancelRepair()
			c.activeRepairs--
		}
		return true
	})
}

// startIndexRepairs starts repairIndex, in a goroutine of running, for each finished load whose store events have
// not arrived within indexRepairDelay. At most maxIndexRepairs run at a time, and none below format level 4. A
// repair is cancelled when checkReports removes its load, or when ctx ends.
func (c *copier) startIndexRepairs(ctx context.Context, running *sync.WaitGroup) {
	if !c.directory.KnowsLevel4() {
		return
	}
	for _, l := range c.unreported { // the oldest first
		if c.activeRepairs == maxIndexRepairs || time.Since(l.finishedAt) < indexRepairDelay {
			return
		}
		if l.cancelRepair != nil {
			continue
		}
		var known bool
		if l.tokens, known = c.tokens.tokenIDs(l.hashes); !known {
			continue
		}
		target, prompt, request := l.target.Server, l.prompt(), l.request(len(l.hashes))
		repairCtx, cancel := context.WithCancel(ctx)
		l.cancelRepair = cancel
		c.activeRepairs++
		running.Go(func() { c.repairIndex(repairCtx, target, prompt, request) })
	}
}

// handleReported records the success of a load whose wanted chunks the directory now lists on the target. It clears
// the target's failure history for the model and adds the chunks to the job's copied bytes.
func (c *copier) handleReported(l *load) {
	delete(c.consecutiveFailures, l.target.engine(l.last.engineKind))
	delete(c.noEngineUntil, l.target.engine(l.last.engineKind))
	l.target.reportedBytes += l.transferBytes
	c.lastProgress = time.Now()
	for _, w := range l.wanted {
		w.reported = true
		c.countCopied(w)
	}
}

// handleLoadFailure handles a load that failed or whose store events did not arrive in time. It releases the bytes
// reserved on the target and puts the prefix back at the front of the queue. A prefix is skipped instead after its
// second counted failure. Timeouts, connection errors, a missing engine, missing P2P peers and a target that has
// left do not count against the prefix.
func (c *copier) handleLoadFailure(l *load) {
	target := l.target
	engine := target.engine(l.last.engineKind)
	c.logger.Debug("prefetch failed", "event_id", c.job.ID, "target", target.ID, "error", l.err)
	target.assignedBytes -= l.transferBytes

	requestErr, requestFailed := errors.AsType[*Error](l.err)
	switch {
	case l.modelUnsupported:
	case errors.Is(l.err, errStagingTimeout):
		c.stagingTimeouts++
	case Refuses(l.err, noLayoutMessage):
		c.noEngineUntil[engine] = time.Now().Add(engineRetryInterval)
	case errors.Is(l.err, errPrefetchTimeout):
		c.handleTimeout(l)
	case errors.Is(l.err, errFoundNothing) && c.peersMayBeMissing(target):
		target.paused[l.last.Model] = true
	case errors.Is(l.err, errTargetLeft), requestFailed && requestErr.Failure != Refused:
		// The target may be restarting, so the prefix keeps its retry.
		c.countTargetFailure(l, true)
	default:
		if !errors.Is(l.err, errFoundPart) {
			c.countTargetFailure(l, requestFailed)
		}
		if c.firstFailedOn[l.last] != "" {
			c.skip(l.prefix, c.notLoadedReason(l))
			return
		}
		c.firstFailedOn[l.last] = target.ID
		c.failedInPass[l.last] = c.pass
	}
	c.queue = slices.Insert(c.queue, 0, l.prefix)
}

// countTargetFailure counts a failed load against the target's engine for the model. The target receives no more
// prefixes of that model in this pass if httpError is true, or after every failuresBeforePause consecutive failures.
// httpError is true if the request failed or the target left, and false if the load merely had no result.
func (c *copier) countTargetFailure(l *load, httpError bool) {
	if l.target.paused[l.last.Model] {
		return // Loads that were in flight together count once.
	}
	engine := l.target.engine(l.last.engineKind)
	c.consecutiveFailures[engine]++
	l.target.paused[l.last.Model] = httpError || c.consecutiveFailures[engine]%failuresBeforePause == 0
}

// handleTimeout records that a load's prefetch timed out, so that chooseTarget prefers other targets. If the load
// had no alternative target, and therefore had the long timeout, the target is also paused for the model in this
// pass and charged half of failuresBeforeGivingUp. Two such timeouts in a row exclude the target for that model for
// the rest of the job.
func (c *copier) handleTimeout(l *load) {
	if !c.stalled[l.target.ID] {
		c.logger.Warn("prefetch timed out on an MP server; preferring other servers as copy targets",
			"event_id", c.job.ID, "target", l.target.ID)
	}
	c.stalled[l.target.ID] = true
	if !l.hasAlternative && !l.target.paused[l.last.Model] {
		c.consecutiveFailures[l.target.engine(l.last.engineKind)] += failuresBeforeGivingUp / 2
		l.target.paused[l.last.Model] = true
	}
}

// notLoadedReason returns the reason to report for a prefix that is skipped after its second failure, normally
// reasonNotLoaded. If the model has several object groups and no prefetch of it has found anything, the model is
// assumed to use a sliding window, which LMCache cannot prefetch. The method then records the model as not
// prefetchable and returns reasonPrefetchUnsupported.
func (c *copier) notLoadedReason(l *load) string {
	_, worked := c.prefetchable[l.last.Model]
	hasGroups := len(c.directory.Chunks().GroupsOf(l.wanted[0].Family)) > 0
	if hasGroups && !worked && errors.Is(l.err, errFoundNothing) {
		c.prefetchable[l.last.Model] = false
		return reasonPrefetchUnsupported
	}
	return reasonNotLoaded
}
