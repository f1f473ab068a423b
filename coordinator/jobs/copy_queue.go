package jobs

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file sends the queued prefixes of a pass to their targets.

const (
	// maxPassDuration is how long a pass starts new loads. The next pass sees how the fleet has changed.
	maxPassDuration = 5 * time.Minute
	// maxUnreported limits the finished loads that wait for their targets' store events.
	maxUnreported = 1024
	// maxLoadsPerPrefix limits how often a prefix is loaded if its copy keeps disappearing, and how often it is
	// deferred because its token IDs cannot be read.
	maxLoadsPerPrefix = 8
)

// loadQueue is the work of one pass.
type loadQueue struct {
	prefixes   []*prefix // not requested yet, in the order of loading
	running    []*load
	unreported []*finishedLoad // those whose store events have not arrived, oldest first
	// postponed holds the prefixes that wait for a reordering. One is running exactly if it is not empty.
	postponed []*prefix
	// assignedTo maps each chunk of a load to the target that receives it.
	assignedTo map[chunkRef]*target

	// changed tells runQueue that it may be able to start further loads, or to end the pass.
	changed plan.Mailbox[struct{}]

	started  int  // loads
	repairs  int  // running index repairs
	deferred bool // a prefix was left to a later pass
	full     bool // a warm-up's server has no room left
	// awaitsRoom is true if a warm-up's server will have more room, once its L1 has grown or a drain has finished.
	awaitsRoom bool
}

func (q *loadQueue) notify() { q.changed.Send(struct{}{}) }

func (q *loadQueue) isDone() bool {
	return len(q.prefixes)+len(q.postponed)+len(q.running)+len(q.unreported) == 0
}

// runQueue loads the queued prefixes, and waits for the targets' store events. It stores the progress before, during
// and after that.
func (c *copier) runQueue(t *plan.Task) error {
	if err := c.saveProgress(t); err != nil {
		return err
	}
	q := &c.queue
	began := c.Now()
	monitor := c.background(c.monitorLoads)
	c.dispatch()
	for !q.isDone() {
		q.changed.Receive(t)
		if c.Since(began) > maxPassDuration {
			q.prefixes = nil
		}
		c.dispatch()
	}
	monitor.Stop()
	return c.saveProgress(t)
}

// monitorLoads follows the targets' reports and the job's record until it is stopped.
func (c *copier) monitorLoads(t *plan.Task) error {
	for {
		t.Sleep(pollInterval)
		c.checkReports()
		c.startIndexRepairs(t)
		if err := c.refresh(); err != nil {
			return err
		}
		if c.progressDue() {
			c.background(c.saveProgress)
		}
		c.queue.notify()
	}
}

func (c *copier) maxRequests() int { return int(min(max(c.job.Copy.MaxRequests, 1), MaxRequests)) }

// dispatch starts as many loads as the limits allow.
func (c *copier) dispatch() {
	q := &c.queue
	isWarmUp := !c.isDrain
	for len(q.prefixes) > 0 && c.mayStartLoad() {
		l := &load{prefix: q.prefixes[0]}
		reason := c.prepare(l)
		if reason == reasonNoRoom && isWarmUp && len(q.running) > 0 {
			return // A running load that fails releases its reserved bytes.
		}
		q.prefixes = q.prefixes[1:]
		switch {
		case reason == "" && c.needsReordering(l):
			c.postpone(l)
		case reason == "":
			c.start(l)
		case l.awaitsRoom && isWarmUp: // Less valuable prefixes must not take the room.
			q.prefixes = nil
			q.deferred = true
			q.awaitsRoom = true
		case reason == reasonDeferred:
			q.deferred = true
		case reason == reasonNoRoom && isWarmUp:
			q.prefixes = nil
			q.full = !q.deferred
		default:
			c.giveUp(l.prefix, reason)
		}
	}
}

// mayStartLoad reports whether the limits allow another load.
func (c *copier) mayStartLoad() bool {
	q := &c.queue
	return len(q.running) < c.maxRequests() && len(q.unreported) < maxUnreported && q.mayOvertake()
}

// updateStagingNeed checks whether the drained server has evicted any of a load's chunks to its own L2 since the scan.
func (c *copier) updateStagingNeed(l *load) {
	if !c.isDrain {
		return
	}
	for _, w := range l.wanted {
		inL2 := c.holds(c.job.Server.ID, chunks.L2, w)
		w.InL1 = c.inL1At(c.job.Server.ID, w)
		if inL2 && !w.InL1 {
			l.needsStaging = true
		}
	}
}

// prepare fills in a load. It returns "" if the load can start, reasonDeferred if a later pass should retry, and
// otherwise the reason for giving up on the prefix.
func (c *copier) prepare(l *load) (reason string) {
	c.updateStagingNeed(l)
	l.staging.obstacle = c.stagingObstacle(l.prefix)

	history := c.historyOf(l.prefix)
	prefetchable, probed := c.prefetchable[l.last.Model]
	switch {
	case probed && !prefetchable:
		return reasonPrefetchUnsupported
	case history.loads >= maxLoadsPerPrefix:
		return reasonUnconfirmed
	case !slices.ContainsFunc(l.wanted, c.heldAnywhere):
		return reasonDeferred // The chunks have been evicted since the scan. The next one accounts for them.
	case l.staging.obstacle != "" && !slices.ContainsFunc(l.wanted, inL1):
		return reasonDeferred // The next pass reports the obstacle if it persists.
	case l.needsStaging && l.staging.obstacle == "" && c.staging.failedInPass == c.pass:
		return reasonDeferred // Staging has already failed in this pass.
	}
	var known bool
	l.hashes, known = c.chain(l.last.hash)
	if !known {
		return c.handleUnreadable(history)
	}
	l.assignment, reason = c.chooseTarget(&l.resolvedPrefix)
	if reason != "" {
		return reason
	}
	l.tokens, known = c.tokenIDs(l.hashes)
	if !known {
		return c.handleUnreadable(history)
	}
	l.source, _ = c.Directory.Server(c.job.Server.ID)
	l.mayProbeModel = !probed && c.isDrain && !l.needsStaging &&
		c.Directory.IndexState(l.source.ID) == directory.IndexComplete &&
		c.leadingChunks(&l.resolvedPrefix)[l.source.ID] == len(l.hashes)
	return ""
}

// handleUnreadable defers a prefix whose token IDs have gone missing since the scan, typically because reading them
// has revealed damage. The next pass fetches them from the other replicas.
func (c *copier) handleUnreadable(history *prefixHistory) (reason string) {
	c.tokensFetched = false
	history.unreadable++
	if history.unreadable > maxLoadsPerPrefix {
		return reasonTokensForgotten
	}
	return reasonDeferred
}

// leadingChunks returns, by server ID, how many leading chunks of a prefix the server has in L1.
func (c *copier) leadingChunks(p *resolvedPrefix) map[string]int {
	present := map[string]int{}
	for _, found := range c.Directory.Chunks().Usable(p.prompt(), nil) {
		present[found.Instance] = found.L1
	}
	return present
}

// start reserves room for a load and runs it in the background.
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
	if l.needsStaging && l.staging.obstacle == "" {
		c.addStaged(l)
	}
	c.background(func(t *plan.Task) error {
		if err := c.runLoad(t, l); err != nil {
			return err // The load stays listed, so that its staged chunks are deleted.
		}
		c.queue.running = slices.DeleteFunc(c.queue.running, func(other *load) bool { return other == l })
		c.queue.notify()
		return nil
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
