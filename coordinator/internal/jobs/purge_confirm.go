package jobs

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/keybatch"
	"github.com/kvctrl/kvctrl/coordinator/internal/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
)

// Only a report proves that an L2 key is gone. An adapter that cannot delete a key only logs that, and most are just as
// silent about a key that was already gone. If an adapter is known to work, a key that it has twice failed to report is
// probably gone: the purge removes it from the index, and warns. Any other unreported key stays and is an obstacle.

// confirmPage waits for the reports of a page's deletes, and deals with the keys that get none.
func (p *purger) confirmPage(requests []*purgeRequest, then func()) {
	awaited := slices.DeleteFunc(slices.Clone(requests), func(q *purgeRequest) bool { return len(q.unreported) == 0 })
	p.removeUnconfirmed(requests, func() {
		if len(awaited) == 0 {
			p.wait(purgeRetryDelay, then)
			return
		}
		p.awaitReports(awaited, func() {
			p.judgeUnreported(awaited)
			p.removeUnconfirmed(awaited, then)
		})
	})
}

// isListed reports whether the index has a key in the storage of a request.
func (p *purger) isListed(q *purgeRequest, key chunks.Key) bool {
	inStorage := func(found chunks.Placement) bool { return storageOf(found.Holder) == storageOf(q.holder) }
	return p.Directory.Chunks().Find(key, &p.entry) && slices.ContainsFunc(p.entry.Placements, inStorage)
}

// stillListed returns those keys that the index has in the storage of a request.
func (p *purger) stillListed(q *purgeRequest, keys []chunks.Key) []chunks.Key {
	return slices.DeleteFunc(slices.Clone(keys), func(key chunks.Key) bool { return !p.isListed(q, key) })
}

// awaitReports waits until the index no longer lists the deleted keys, or the reports are overdue.
func (p *purger) awaitReports(requests []*purgeRequest, then func()) {
	deadline := p.Now().Add(purgeReportWait)
	allReported := func() bool {
		for _, q := range requests {
			for len(q.unreported) > 0 && !p.isListed(q, q.unreported[0]) {
				q.unreported = q.unreported[1:]
			}
			if len(q.unreported) > 0 {
				return !p.Now().Before(deadline)
			}
		}
		return true
	}
	p.waitUntil(allReported, deadline, then)
}

// judgeUnreported decides for each unreported key whether it is deleted again or leaves the index unconfirmed.
func (p *purger) judgeUnreported(requests []*purgeRequest) {
	reporting := map[l2adapter.Adapter]bool{}
	earlier := map[*purgedStorage]map[chunks.Name]bool{}
	for _, q := range requests {
		q.unreported = p.stillListed(q, q.unreported)
		if len(q.unreported) < len(q.keys) {
			reporting[q.adapter()] = true
		}
		s := p.storage(storageOf(q.holder))
		if _, seen := earlier[s]; !seen {
			earlier[s], s.overdue = s.overdue, map[chunks.Name]bool{}
		}
	}
	for _, q := range requests {
		s := p.storage(storageOf(q.holder))
		isL2, reports := q.holder.Tier == chunks.L2, reporting[q.adapter()]
		mayBeGone := isL2 && !l2adapter.ReportsAbsentKeys(q.holder.Backend)
		works := reports || isL2 && p.reportsWereLost(q)
		var stuck int64
		for _, key := range q.unreported {
			worked, repeated := earlier[s][key.Name()]
			if repeated && mayBeGone && (worked || works) {
				q.unconfirmed = append(q.unconfirmed, key)
				continue
			}
			if s.overdue[key.Name()] = reports; repeated {
				stuck++
			}
		}
		if isL2 && (stuck > 0 || !reports && len(q.unconfirmed) == 0) {
			s.obstacle = cmp.Or(s.obstacle, purge.Unconfirmed)
		}
		if isL2 && stuck > 0 {
			s.skip += stuck
			p.failedAt[q.adapter()] = p.Now()
		}
	}
}

// reportsWereLost reports whether the server of an L2 request has demonstrably lost reports during the purge.
func (p *purger) reportsWereLost(q *purgeRequest) bool {
	mark, _ := p.Directory.IncompletePool(directory.PoolOf(&q.holder))
	return p.lostDeletes[q.server.ID] || mark.Certain && p.progress.IndexWasComplete
}

// removeUnconfirmed removes the unconfirmed keys of requests from the index. It stores the warnings first, because a
// new leader could not tell that the keys had existed.
func (p *purger) removeUnconfirmed(requests []*purgeRequest, then func()) {
	requests = slices.DeleteFunc(slices.Clone(requests), func(q *purgeRequest) bool {
		q.unconfirmed = p.stillListed(q, q.unconfirmed)
		return len(q.unconfirmed) == 0
	})
	if len(requests) == 0 {
		then()
		return
	}
	for _, q := range requests {
		p.warn(unconfirmedWarning(q.holder, len(q.unconfirmed)))
		if !p.needsListing(directory.PoolOf(&q.holder)) {
			p.storage(storageOf(q.holder)).markedByPurge = true
		}
	}
	p.saveProgress(func() {
		removed := joinAll(len(requests), then)
		for _, q := range requests {
			keys := q.unconfirmed
			q.unconfirmed = nil
			p.removeFromIndex(q.holder, keys, removed)
		}
	})
}

func unconfirmedWarning(holder chunks.Holder, keys int) purge.Finding {
	return purge.Finding{Reason: purge.NotConfirmed, Subject: purge.StorageName(holder), Keys: int64(keys)}
}

// removeFromIndex removes keys although no report says that they are gone. It marks an L2 pool as incomplete.
func (p *purger) removeFromIndex(holder chunks.Holder, keys []chunks.Key, then func()) {
	if len(keys) == 0 {
		then()
		return
	}
	var batch keybatch.Batch
	count := 0
	for ; count < min(len(keys), coordinator.MaxLost) && !batch.Full(); count++ {
		batch.Add(keys[count], 0)
	}
	next := func() { p.removeFromIndex(holder, keys[count:], then) }
	if holder.Tier == chunks.L1 {
		p.apply(directory.PurgeStep{Holder: holder, Absent: batch.Take()}, next)
		return
	}
	// If this fails, a later pass deletes the keys again, and the warning counts them twice.
	p.Do(&plan.Propose{Entry: coordinator.EncodeLost(directory.PoolOf(&holder).Holder(), keys[:count])}, next)
}
