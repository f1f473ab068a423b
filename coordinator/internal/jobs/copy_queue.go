package jobs

import (
	"errors"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// This file sends the queued prefixes of a pass to their targets, and handles the outcomes.

const (
	// maxPassDuration is how long a pass starts new loads. The next pass sees how the fleet has changed.
	maxPassDuration = 5 * time.Minute
	// maxUnreported limits the finished loads that wait for their targets' store events.
	maxUnreported = 1024
	// maxIndexRepairs limits the index repairs that one job runs at a time.
	maxIndexRepairs = 64
	// minRepairFetches is how many prefetches an index repair gets before its load times out, if a rate limit delays
	// them.
	minRepairFetches = 3
	// maxLoadsPerPrefix limits how often a prefix is loaded if its copy keeps disappearing, and how often it is
	// deferred because its token IDs cannot be read.
	maxLoadsPerPrefix = 8
)

// errNotReported means that a prefetch succeeded, but its store events did not arrive within eventReportTimeout.
var errNotReported = errors.New("the target did not report the chunks that it loaded")

// loadQueue is the work of one pass.
type loadQueue struct {
	prefixes   []*prefix // not requested yet, in the order of loading
	running    []*load
	unreported []*load // successful loads whose store events have not arrived, oldest first
	// postponed holds the prefixes that wait for a reordering. One is running exactly if it is not empty.
	postponed []*prefix
	// assignedTo maps each chunk of a load to the target that receives it.
	assignedTo map[chunkRef]*target

	endsAt   time.Time
	tick     plan.Action
	done     func() // nil unless the pass is running
	started  int    // loads
	repairs  int    // running index repairs
	deferred bool   // a prefix was left to a later pass
	full     bool   // a warm-up's server has no room left
	// awaitsRoom is true if a warm-up's server will have more room, once its L1 has grown or a drain has finished.
	awaitsRoom bool
}

// runQueue loads the queued prefixes, waits for the targets' store events, stores the progress, and calls then.
func (c *copier) runQueue(then func()) {
	c.queue.endsAt = c.Now().Add(maxPassDuration)
	c.queue.done = then
	c.queue.tick = c.After(pollInterval, c.tick)
	c.dispatch()
}

// tick follows the directory while a pass runs.
func (c *copier) tick() {
	c.checkReports()
	c.startIndexRepairs()
	if err := c.refresh(); err != nil {
		c.stop(err)
		return
	}
	c.queue.tick = c.After(pollInterval, c.tick)
	if c.progressDue() {
		c.saveProgress(func() {})
	}
	c.dispatch()
}

func (c *copier) maxRequests() int { return int(min(max(c.job.Copy.MaxRequests, 1), MaxRequests)) }

// dispatch starts as many loads as the limits allow, and ends the pass if nothing is left.
func (c *copier) dispatch() {
	q := &c.queue
	if c.stopping || q.done == nil {
		return
	}
	if c.Now().After(q.endsAt) {
		q.prefixes = nil
	}
	for len(q.prefixes) > 0 && len(q.running) < c.maxRequests() && len(q.unreported) < maxUnreported &&
		q.mayOvertake() {
		l := &load{prefix: q.prefixes[0]}
		reason := c.prepare(l)
		if reason == reasonNoRoom && !c.isDrain && len(q.running) > 0 {
			return // A running load that fails releases its reserved bytes.
		}
		q.prefixes = q.prefixes[1:]
		switch {
		case reason == "" && c.needsReordering(l):
			c.postpone(l)
		case reason == "":
			c.start(l)
		case l.awaitsRoom && !c.isDrain: // Less valuable prefixes must not take the room.
			q.prefixes, q.deferred, q.awaitsRoom = nil, true, true
		case reason == reasonDeferred:
			q.deferred = true
		case reason == reasonNoRoom && !c.isDrain:
			q.prefixes, q.full = nil, !q.deferred
		default:
			c.giveUp(l.prefix, reason)
		}
	}
	if len(q.prefixes)+len(q.postponed)+len(q.running)+len(q.unreported) == 0 {
		done := q.done
		q.done = nil
		c.Cancel(q.tick)
		c.saveProgress(done)
	}
}

// prepare fills in a load. It returns "" if the load can start, reasonDeferred if a later pass should retry, and
// otherwise the reason for giving up on the prefix.
func (c *copier) prepare(l *load) (reason string) {
	// Since the scan, the drained server may have evicted chunks to its own L2.
	leftL1 := func(w *wantedChunk) bool {
		onDisk := c.Directory.Chunks().RanksAt(c.job.Server.ID, chunks.L2, w.Family, []byte(w.Hash))
		w.InL1 = c.inL1At(c.job.Server.ID, w)
		return w.Ranks&^onDisk == 0 && !w.InL1
	}
	for _, w := range l.wanted {
		l.needsStaging = c.isDrain && leftL1(w) || l.needsStaging
	}
	l.stagingObstacle = c.stagingObstacle(l.prefix)

	history := c.historyOf(l.prefix)
	prefetchable, probed := c.prefetchable[l.last.Model]
	switch {
	case probed && !prefetchable:
		return reasonPrefetchUnsupported
	case history.loads >= maxLoadsPerPrefix:
		return reasonUnconfirmed
	case !slices.ContainsFunc(l.wanted, c.heldAnywhere):
		return reasonDeferred // The chunks have been evicted since the scan. The next one accounts for them.
	case l.stagingObstacle != "" && !slices.ContainsFunc(l.wanted, inL1):
		return reasonDeferred // The next pass reports the obstacle if it persists.
	case l.needsStaging && l.stagingObstacle == "" && c.staging.failedInPass == c.pass:
		return reasonDeferred
	}
	var known bool
	if l.hashes, known = c.chain(l.last.hash); !known {
		return c.handleUnreadable(history)
	}
	if reason := c.chooseTarget(l); reason != "" {
		return reason
	}
	if l.tokens, known = c.tokenIDs(l.hashes); !known {
		return c.handleUnreadable(history)
	}
	l.source, _ = c.Directory.Server(c.job.Server.ID)
	l.probeModel = !probed && c.isDrain && !l.needsStaging &&
		c.Directory.IndexState(l.source.ID) == directory.IndexComplete &&
		c.leadingChunks(l)[l.source.ID] == len(l.hashes)
	return ""
}

// handleUnreadable defers a prefix whose token IDs have gone missing since the scan, typically because reading them
// has revealed damage. The next pass fetches them from the other replicas.
func (c *copier) handleUnreadable(history *prefixHistory) (reason string) {
	c.tokensFetched = false
	if history.unreadable++; history.unreadable > maxLoadsPerPrefix {
		return reasonTokensForgotten
	}
	return reasonDeferred
}

// leadingChunks returns, by server ID, how many leading chunks of a load's prefix the server has in L1.
func (c *copier) leadingChunks(l *load) map[string]int {
	present := map[string]int{}
	for _, found := range c.Directory.Chunks().Usable(l.prompt(), nil) {
		present[found.Instance] = found.L1
	}
	return present
}

// start reserves room for a load and starts its transfer.
func (c *copier) start(l *load) {
	c.queue.started++
	c.queue.running = append(c.queue.running, l)
	l.target.assignedBytes += l.transferBytes
	for _, hash := range l.hashes {
		c.queue.assignedTo[chunkRef{engineKind: l.last.engineKind, hash: hash}] = l.target
	}
	l.absentBefore = map[*wantedChunk]bool{}
	for _, w := range l.wanted {
		l.absentBefore[w] = !c.inL1At(l.target.ID, w)
	}
	if l.needsStaging && l.stagingObstacle == "" {
		c.addStaged(l)
	}
	c.startTransfer(l, false, func(result plan.PrefetchResult, err error) {
		l.complete = result.FoundAll()
		c.probeModel(l, err, func() {
			l.tokens = nil
			if err == nil {
				c.handleLoaded(l)
			} else {
				c.handleFailure(l, err)
			}
			c.unstage(l, err == nil && l.complete, func() {
				c.queue.running = slices.DeleteFunc(c.queue.running, func(other *load) bool { return other == l })
				c.dispatch()
			})
		})
	})
}

// releaseRoom undoes the reservation of a load that has not delivered its chunks.
func (c *copier) releaseRoom(l *load) {
	l.target.assignedBytes -= l.transferBytes
	for _, hash := range l.hashes[l.expectedChunks:] {
		if ref := (chunkRef{engineKind: l.last.engineKind, hash: hash}); c.queue.assignedTo[ref] == l.target {
			delete(c.queue.assignedTo, ref)
		}
	}
}

// probeModel finds out whether a load has failed because of its model. LMCache finds nothing for a model that it
// cannot prefetch, not even on the server that has the prompt.
func (c *copier) probeModel(l *load, loadErr error, then func()) {
	if !l.probeModel || !errors.Is(loadErr, errFoundNothing) {
		then()
		return
	}
	c.prefetchThen(l.source, l.request(len(l.hashes)), shortPrefetchTimeout, func(result plan.PrefetchResult, err error) {
		if err == nil && !result.Forgotten {
			c.prefetchable[l.last.Model] = result.FoundKeys > 0 || result.TotalKeys == 0
		}
		then()
	})
}

// handleLoaded begins to observe the copies that a load has made, and waits for the target's store events.
func (c *copier) handleLoaded(l *load) {
	c.historyOf(l.prefix).loads++
	l.target.history.stalled = false
	if l.isStaged && l.stagingObstacle == "" {
		c.staging.failures = 0
	}
	if l.complete {
		c.prefetchable[l.last.Model] = true
	}
	for _, w := range l.wanted {
		if !l.complete && !c.loadable(l, w.Family, w.Hash) {
			if l.stagingObstacle != "" {
				w.skip(l.stagingObstacle)
			}
			continue // Otherwise the chunk has been evicted, which the next scan notices.
		}
		observed := observeCopy(l.target.ID, l.target.status.TemporaryKeys, c.Now())
		// An incomplete result does not say which keys were found. Then only a new store event proves presence.
		observed.evidence.Prefetched = l.complete || l.absentBefore[w]
		observed.evidence.Epoch = l.target.standing.Epoch
		observed.evidence.NewCopy = l.absentBefore[w]
		w.observe(chunkLoaded, observed)
		if l.absentBefore[w] {
			w.credit = max(w.credit, creditDue)
		}
		l.loaded = append(l.loaded, w)
	}
	l.finishedAt = c.Now()
	c.queue.unreported = append(c.queue.unreported, l)
}

// checkReports removes the loads whose outcome is now known from the unreported ones.
func (c *copier) checkReports() {
	c.queue.unreported = slices.DeleteFunc(c.queue.unreported, func(l *load) bool {
		deleted := func(w *wantedChunk) bool { return w.copy == nil }
		unlisted := func(w *wantedChunk) bool { return !c.inL1At(l.target.ID, w) }
		switch {
		case len(l.loaded) == 0 || slices.ContainsFunc(l.loaded, deleted):
			// The prefetch found a temporary copy, or the target has evicted it. The next pass retries.
			c.releaseRoom(l)
		case !slices.ContainsFunc(l.loaded, unlisted):
			c.handleReported(l)
		case c.reportOverdue(l):
			for _, w := range l.wanted {
				w.reset()
			}
			c.handleFailure(l, errNotReported)
		default:
			return false
		}
		if l.repair != nil {
			l.repair.end()
			c.queue.repairs--
		}
		return true
	})
}

// reportOverdue reports whether the job has waited long enough for a load's store events.
func (c *copier) reportOverdue(l *load) bool {
	switch repair := l.repair; {
	case c.Since(l.finishedAt) <= eventReportTimeout:
		return false
	case c.job.Copy.BytesPerSecond == 0 || repair == nil || repair.ended:
		return true
	default:
		return repair.fetches >= minRepairFetches && c.Since(repair.fetchedAt) >= directory.ReportLag
	}
}

// startIndexRepairs starts a repair for each load whose store events are late. Its prefetches transfer the prompt
// again if the target has evicted it, so they obey the same limits as the load's.
func (c *copier) startIndexRepairs() {
	if !c.Directory.KnowsLevel4() {
		return
	}
	for _, l := range c.queue.unreported {
		if c.queue.repairs == maxIndexRepairs || c.Since(l.finishedAt) < indexRepairDelay {
			return
		}
		if l.repair != nil || !l.complete {
			continue
		}
		var known bool
		if l.tokens, known = c.tokenIDs(l.hashes); !known {
			continue
		}
		c.queue.repairs++
		l.repair = c.repairIndexWith(l.target.Server, l.prompt(), func(done func(plan.PrefetchResult, error)) func() {
			return c.startTransfer(l, true, done).cancel
		})
	}
}

// handleReported records the success of a load whose chunks the directory now lists on the target.
func (c *copier) handleReported(l *load) {
	delete(c.engines, l.target.engine(l.last.engineKind))
	l.target.reportedBytes += l.transferBytes
	c.lastProgress = c.Now()
	for _, w := range l.loaded {
		w.state = chunkReported
		c.countCopied(w)
	}
}

// handleFailure puts the prefix of a failed load back at the front of the queue, or gives up on it after its second
// failure. Failures that say nothing about the prefix do not count.
func (c *copier) handleFailure(l *load, err error) {
	t := l.target
	c.Logger.Debug("prefetch failed", "event_id", c.job.ID, "target", t.ID, "error", err)
	c.releaseRoom(l)

	failure := plan.FailureOf(err)
	prefetchable, probed := c.prefetchable[l.last.Model]
	switch {
	case probed && !prefetchable, errors.Is(err, errNotStaged):
	case plan.Refuses(err, noLayoutMessage):
		engine := entryOf(c.engines, t.engine(l.last.engineKind))
		engine.missingAt, engine.servesOtherModel = c.Now(), t.status.HasEngine
	case errors.Is(err, errPrefetchTimeout):
		c.handleTimeout(l)
	case errors.Is(err, errFoundNothing) && !l.sourceFellShort && c.peersMayBeMissing(t):
		t.paused[l.last.Model] = true
	case errors.Is(err, errTargetLeft), failure != 0 && failure != plan.Refused:
		c.countTargetFailure(l, true) // The target may be restarting.
	default:
		if !errors.Is(err, errFoundPart) && !l.sourceFellShort {
			c.countTargetFailure(l, failure != 0)
		}
		history := c.historyOf(l.prefix)
		if history.failedOn != "" {
			c.giveUp(l.prefix, c.blame(l, err))
			return
		}
		history.failedOn, history.failedInPass = t.ID, c.pass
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
	case l.sourceFellShort:
		return reasonNotStaged
	}
	return reasonNotLoaded
}
