package jobs

import (
	"errors"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file follows a successful load until the directory lists its chunks on the target.

const (
	// maxIndexRepairs limits the index repairs that one job runs at a time.
	maxIndexRepairs = 64
	// minRepairFetches is how many prefetches an index repair gets before its load times out, if a rate limit delays
	// them.
	minRepairFetches = 3
)

// errNotReported means that a prefetch succeeded, but its store events did not arrive within eventReportTimeout.
var errNotReported = errors.New("the target did not report the chunks that it loaded")

// finishedLoad is a load whose transfer has succeeded.
type finishedLoad struct {
	*load
	complete   bool // the target has found every chunk of the prefix
	finishedAt time.Time

	loaded []*wantedChunk // the wanted chunks that the target should report
	repair *indexRepair   // nil unless the store events are late
}

// handleLoaded begins to observe the copies that a load has made, and waits for the target's store events.
func (c *copier) handleLoaded(l *finishedLoad) {
	c.historyOf(l.prefix).loads++
	l.target.history.stalled = false
	if l.staging.isUsed {
		c.staging.failures = 0
	}
	if l.complete {
		c.prefetchable[l.last.Model] = true
	}
	for _, w := range l.wanted {
		if !l.complete && !c.loadable(l.load, w.Family, w.Hash) {
			if l.staging.obstacle != "" {
				w.skip(l.staging.obstacle)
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
	c.queue.unreported = append(c.queue.unreported, l)
}

// checkReports removes the loads whose outcome is now known from the unreported ones.
func (c *copier) checkReports() {
	c.queue.unreported = slices.DeleteFunc(c.queue.unreported, func(l *finishedLoad) bool {
		deleted := func(w *wantedChunk) bool { return w.copy == nil }
		unlisted := func(w *wantedChunk) bool { return !c.inL1At(l.target.ID, w) }
		switch {
		case len(l.loaded) == 0 || slices.ContainsFunc(l.loaded, deleted):
			// The prefetch found a temporary copy, or the target has evicted it. The next pass retries.
			c.releaseRoom(l.load)
		case !slices.ContainsFunc(l.loaded, unlisted):
			c.handleReported(l)
		case c.reportOverdue(l):
			for _, w := range l.wanted {
				w.reset()
			}
			c.handleFailure(l.load, errNotReported)
		default:
			return false
		}
		if l.repair != nil {
			l.repair.stop()
			c.queue.repairs--
		}
		return true
	})
}

// reportOverdue reports whether the job has waited long enough for a load's store events.
func (c *copier) reportOverdue(l *finishedLoad) bool {
	switch repair := l.repair; {
	case c.Since(l.finishedAt) <= eventReportTimeout:
		return false
	case c.job.Copy.BytesPerSecond == 0 || repair == nil || !repair.task.Running():
		return true
	default:
		return repair.fetches >= minRepairFetches && c.Since(repair.fetchedAt) >= directory.ReportLag
	}
}

// startIndexRepairs starts a repair for each load whose store events are late. Its prefetches transfer the prompt
// again if the target has evicted it, so they obey the same limits as the load's.
func (c *copier) startIndexRepairs(t *plan.Task) {
	for _, l := range c.queue.unreported {
		if c.queue.repairs == maxIndexRepairs || c.Since(l.finishedAt) < indexRepairDelay {
			return
		}
		if l.repair != nil || !l.complete {
			continue
		}
		var known bool
		l.tokens, known = c.tokenIDs(l.hashes)
		if !known {
			continue
		}
		c.queue.repairs++
		l.repair = c.startIndexRepair(t, l.target.Server, l.prompt(), func(t *plan.Task) (plan.PrefetchResult, error) {
			return c.repeatTransfer(t, l.load)
		})
	}
}

// handleReported records the success of a load whose chunks the directory now lists on the target.
func (c *copier) handleReported(l *finishedLoad) {
	delete(c.engines, l.target.engine(l.last.engineKind))
	l.target.reportedBytes += l.transferBytes
	c.lastProgress = c.Now()
	for _, w := range l.loaded {
		w.state = chunkReported
		c.countCopied(w)
	}
}
