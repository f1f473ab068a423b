package jobs

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/keybatch"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// Only a report proves that an L2 key is gone. A missing report is ambiguous: an adapter that cannot delete a key only
// logs the failure, and most adapters do not report a key that was already gone either.
//
// If an adapter is known to work, a key that it has twice failed to report is presumed gone. The purge deletes it once
// more, removes it from the index, and warns. Any other unreported key stays in the index and is an obstacle, unless
// the purge is forced and nothing could ever correct the index.

// deletedFromL2 handles a response. Keys leave the index without a report only here, right after they were deleted,
// because a key that is still listed later may have been stored again.
func (p *purger) deletedFromL2(t *plan.Task, q *purgeRequest, s *purgedStorage) error {
	silent := l2adapter.DeletesWithoutReport(p.Directory, q.server.ID, &chunks.Placement{Holder: q.holder})
	var unconfirmed []chunks.Key
	q.keys = slices.DeleteFunc(q.keys, func(key chunks.Key) bool {
		if !silent && !s.presumedGone[key.Name()] {
			return false
		}
		delete(s.presumedGone, key.Name())
		if p.isListed(q, key) {
			unconfirmed = append(unconfirmed, key)
		}
		return true
	})
	q.unreported = q.keys
	if len(unconfirmed) == 0 {
		return nil
	}
	p.warn(purge.Finding{
		Reason: purge.NotConfirmed, Subject: purge.StorageName(q.holder), Keys: int64(len(unconfirmed)),
	})
	s.markedByPurge = s.markedByPurge || !p.needsListing(directory.PoolOf(&q.holder))
	// The warning is stored first, because a new leader could not tell that the keys had existed.
	if err := p.saveProgress(t); err != nil {
		return err
	}
	return p.removeFromIndex(t, q.holder, unconfirmed)
}

// confirmPage waits for the reports of a page's deletes.
func (p *purger) confirmPage(t *plan.Task, requests []*purgeRequest) error {
	awaited := slices.DeleteFunc(slices.Clone(requests), func(q *purgeRequest) bool { return len(q.unreported) == 0 })
	if len(awaited) == 0 {
		return p.sleep(t, purgeRetryDelay)
	}
	if err := p.awaitReports(t, awaited); err != nil {
		return err
	}
	p.judgeUnreported(awaited)
	return nil
}

// isListed reports whether the index has a key in the storage of a request.
func (p *purger) isListed(q *purgeRequest, key chunks.Key) bool {
	inStorage := func(found chunks.Placement) bool { return storageOf(found.Holder) == storageOf(q.holder) }
	return p.Directory.Chunks().Find(key, &p.entry) && slices.ContainsFunc(p.entry.Placements, inStorage)
}

// awaitReports waits until the index no longer lists the deleted keys, or the reports are overdue.
func (p *purger) awaitReports(t *plan.Task, requests []*purgeRequest) error {
	allReported := func() bool {
		for _, q := range requests {
			for len(q.unreported) > 0 && !p.isListed(q, q.unreported[0]) {
				q.unreported = q.unreported[1:]
			}
			if len(q.unreported) > 0 {
				return false
			}
		}
		return true
	}
	return p.awaitUntil(t, p.Now().Add(purgeReportWait), allReported)
}

// judgeUnreported decides for each unreported key whether it is presumed gone or must still be reported.
func (p *purger) judgeUnreported(requests []*purgeRequest) {
	reporting := map[l2adapter.Adapter]bool{}            // the adapters that have reported a delete of this pass
	earlier := map[*purgedStorage]map[chunks.Name]bool{} // the overdue keys of the previous pass
	for _, q := range requests {
		isGone := func(key chunks.Key) bool { return !p.isListed(q, key) }
		q.unreported = slices.DeleteFunc(slices.Clone(q.unreported), isGone)
		if len(q.unreported) < len(q.keys) {
			reporting[q.adapter()] = true
		}
		s := p.storage(storageOf(q.holder))
		if _, seen := earlier[s]; !seen {
			earlier[s] = s.overdue
			s.overdue = map[chunks.Name]bool{}
			s.presumedGone = map[chunks.Name]bool{}
		}
	}
	for _, q := range requests {
		s := p.storage(storageOf(q.holder))
		p.judgeRequest(q, s, reporting[q.adapter()], earlier[s])
	}
}

// judgeRequest judges the unreported keys of one request. adapterReports is true if its adapter has reported any delete
// of this pass, and overdueBefore is what s.overdue held after the previous pass.
func (p *purger) judgeRequest(q *purgeRequest, s *purgedStorage, adapterReports bool,
	overdueBefore map[chunks.Name]bool) {
	isL2 := q.holder.Tier == chunks.L2
	// Silence can mean that a key was already gone only if the adapter omits such keys, and does execute deletes.
	mayBeGone := isL2 && l2type.Of(q.holder.Backend).Reports != l2type.ReportsAllKeys &&
		!l2adapter.IgnoresDelete(p.Directory, q.server.ID, &q.holder)
	assumeWorking := adapterReports
	if isL2 && !assumeWorking {
		assumeWorking = p.explainsSilence(q) || p.overridesSilence(q, s)
	}

	var presumed int64
	var stuck int64 // keys that have gone unreported twice, and cannot be presumed gone
	for _, key := range q.unreported {
		workedBefore, repeated := overdueBefore[key.Name()]
		if repeated && mayBeGone && (workedBefore || assumeWorking) {
			s.presumedGone[key.Name()] = true
			presumed++
			continue
		}
		s.overdue[key.Name()] = adapterReports
		if repeated {
			stuck++
		}
	}
	if !isL2 {
		return
	}

	noProgress := !adapterReports && presumed == 0
	if stuck > 0 || noProgress {
		s.obstacle = cmp.Or(s.obstacle, purge.Unconfirmed)
	}
	if stuck > 0 {
		s.skip += stuck
		s.silentSince = cmp.Or(s.silentSince, p.Now())
		p.failedAt[q.adapter()] = p.Now()
	}
}

// explainsSilence reports whether a working adapter could have reported none of an L2 request: its server has lost
// reports during the purge, or the same files were deleted through another pool.
func (p *purger) explainsSilence(q *purgeRequest) bool {
	pool := directory.PoolOf(&q.holder)
	mark, _ := p.Directory.IncompletePool(pool)
	lostDuringPurge := mark.Certain && !p.lostBefore[pools.ID(pool)]
	return p.lostDeletes[q.server.ID] || lostDuringPurge || pools.Overlap(p.Inspector.Directory(), pool) != ""
}

// overridesSilence reports whether a forced purge stops waiting for the reports of an L2 request. A store such as Redis
// can evict keys without an event, and no listing or scan can show that they are gone.
func (p *purger) overridesSilence(q *purgeRequest, s *purgedStorage) bool {
	return p.spec.Force && !l2type.Of(q.holder.Backend).Inspectable() &&
		!s.silentSince.IsZero() && p.Since(s.silentSince) >= silencePatience
}

// removeFromIndex removes keys although no report says that they are gone. It marks an L2 pool as incomplete.
func (p *purger) removeFromIndex(t *plan.Task, holder chunks.Holder, keys []chunks.Key) error {
	for len(keys) > 0 {
		var batch keybatch.Batch
		count := 0
		for ; count < min(len(keys), mpfsm.MaxLost) && !batch.Full(); count++ {
			batch.Add(keys[count], 0)
		}
		if holder.Tier == chunks.L1 {
			if err := p.apply(t, directory.PurgeStep{Holder: holder, Absent: batch.Take()}); err != nil {
				return err
			}
		} else {
			// If this fails, a later pass deletes the keys again, and the warning counts them twice.
			t.Do(&plan.Propose{Entry: mpfsm.EncodeLost(directory.PoolOf(&holder).Holder(), keys[:count])})
		}
		keys = keys[count:]
	}
	return nil
}
