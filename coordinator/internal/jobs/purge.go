package jobs

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/erasure"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/l2adapter"
)

const (
	// purgePatience is how long a purge retries without progress, once for the servers and once for the replicas. It
	// outlasts the restart of a process, and the expiry of a dead server.
	purgePatience = 45 * time.Second
	// maxErasureTime is how long a replica that is erasing counts as making progress.
	maxErasureTime = 30 * time.Minute
	// maxErasures is how often a purge erases if matching chunks appear during each erasure.
	maxErasures = 3
)

// purgeDirectory is the part of Directory that only purges use.
type purgeDirectory interface {
	l2adapter.Pools
	MountingServers(pool directory.Pool) []directory.Server
	IncompletePool(pool directory.Pool) (directory.IncompletePool, bool)
	IncompletePools() []directory.IncompletePool
	Pools() []directory.Pool
	Disks() (recorded, remembered []directory.Disk)
	HasStorage(id string) bool
	Scanned(pool directory.Pool) bool
	Streams() []directory.Stream
	ActiveReporters() []directory.Reporter
	ExpiredServers() []string
	IsActive(id string) bool
	Pinned(key chunks.Key) int64
	CountPinsIn(filter purge.Filter) int64
	RequestedErasure() int64
}

// purger is the planner of a purge. It deletes in passes until the index lists nothing that matches (purge_delete.go,
// purge_confirm.go), asks the servers what their memory still holds (purge_survey.go), and has every replica erase the
// unused token IDs. Finally it inspects the stores (purge_verify.go), and starts over if they have matching chunks.
//
// Success means that every chunk that was cached when the purge began is gone, except where a warning says otherwise,
// and that the index listed no newer one after the erasure.
type purger struct {
	*Run
	spec     purge.Spec
	progress *purge.Progress // of Run.job

	// fewestKeys is the lowest number of matching copies so far, and progressAt the time at which it was reached.
	fewestKeys int64
	progressAt time.Time
	// lastDeleteAt is when the latest delete request ended.
	lastDeleteAt time.Time
	erasures     int

	storages map[chunks.Holder]*purgedStorage
	// failedAt holds the time of the latest failed request of each adapter.
	failedAt map[l2adapter.Adapter]time.Time
	// lostDeletes holds the servers that lacked keys in L1 without having reported their deletion.
	lostDeletes map[string]bool
	// lostBefore holds the names of the storages that had already lost reports when the deletes began.
	lostBefore map[string]bool
	// memory holds the latest check of each server, and nextCountAt the earliest time of its next count.
	memory      map[string]memoryCheck
	nextCountAt map[string]time.Time
	// doubts is the result of the latest survey.
	doubts []purge.Finding
	// streams judges whether the servers' reports cover began, which is when this leader started the job.
	streams *streams
	began   time.Time
	// warned holds the warnings so far. The record may have a condensed list.
	warned []purge.Finding

	// searches counts the scans that this planner has requested, the first of them at firstSearchAt.
	searches      int
	firstSearchAt time.Time
	sidecars      map[l2adapter.Adapter]sidecarContact
	// verification is nil unless the stores have been inspected since the latest delete.
	verification *verification

	entry chunks.Entry // scratch space
}

func startPurge(r *Run) {
	p := &purger{
		Run: r, spec: r.job.Purge, progress: &r.job.PurgeProgress,
		fewestKeys: math.MaxInt64, progressAt: r.Now(), lastDeleteAt: r.Now(),
		storages: map[chunks.Holder]*purgedStorage{}, failedAt: map[l2adapter.Adapter]time.Time{},
		warned: slices.Clone(r.job.PurgeProgress.Warnings), sidecars: map[l2adapter.Adapter]sidecarContact{},
		lostDeletes: map[string]bool{}, lostBefore: map[string]bool{}, streams: r.watchStreams(""), began: r.Now(),
		memory: map[string]memoryCheck{}, nextCountAt: map[string]time.Time{},
	}
	// Every leader makes its own survey.
	p.progress.IndexWasComplete = false
	p.warned = slices.DeleteFunc(p.warned, func(f purge.Finding) bool { return f.Reason != purge.NotConfirmed })

	awaitScans := func(then func()) { then() }
	if p.progress.Phase == purge.PhaseSurvey {
		awaitScans = p.scanBeforeDeletes()
	}
	// After this wait, the report of a delete is demonstrably newer than the purge, even by a coarse clock.
	p.streams.sample(p.reachableServers(), func(map[string]plan.Status) {
		p.wait(directory.ReportLag, func() {
			if p.progress.Phase == purge.PhaseSurvey {
				for _, doubt := range IndexDoubts(p.Directory) {
					p.lostBefore[doubt.Subject] = true
				}
			}
			awaitScans(p.pass)
		})
	})
}

// count returns the storages with matching keys in a fixed order, and records the progress.
func (p *purger) count() []chunks.Usage {
	left := p.Directory.Chunks().UsageIn(p.spec.Matches)
	slices.SortFunc(left, func(a, b chunks.Usage) int {
		return cmp.Or(cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.Tier, b.Tier),
			cmp.Compare(a.Backend, b.Backend))
	})
	var keys, bytes int64
	for _, usage := range left {
		keys, bytes = keys+usage.Keys, bytes+usage.Bytes
	}
	p.progress.DeletedKeys += max(p.progress.LeftKeys-keys, 0)
	p.progress.DeletedBytes += max(p.progress.LeftBytes-bytes, 0)
	p.progress.LeftKeys, p.progress.LeftBytes = keys, bytes
	if keys < p.fewestKeys {
		p.fewestKeys, p.progressAt = keys, p.Now()
	}
	return left
}

// pass decides what comes next: releasing pins, deleting, waiting for the index to be repaired, or erasing.
func (p *purger) pass() {
	left := p.count()
	pins := p.Directory.CountPinsIn(p.spec.Filter)
	p.progress.Phase, p.verification = purge.PhaseDelete, nil
	if len(left) > 0 || pins > 0 {
		p.progress.IndexWasComplete, p.doubts = false, nil
	}
	p.progress.Obstacles = limitFindings(slices.DeleteFunc(p.obstacles(left, pins), func(f purge.Finding) bool {
		return f.Reason == purge.StoredAgain // It may only be that storage's turn.
	}))
	p.saveProgress(func() {
		switch {
		case p.progress.IndexWasComplete:
			p.erase(false)
		case p.Since(p.progressAt) >= purgePatience:
			p.erase(true)
		case pins > 0 && p.spec.Force:
			p.apply(directory.PurgeStep{ReleasePins: true}, func() { p.deletePage(left, p.pass) })
		case len(left) > 0 || pins > 0:
			p.deletePage(left, p.pass)
		case len(p.doubts) > 0:
			p.wait(purgeRetryDelay, func() { p.rescanIncompleteDisks(func() { p.survey(p.pass) }) })
		default:
			p.survey(p.pass)
		}
	})
}

// apply commits a step. It stops the job instead if that fails.
func (p *purger) apply(step directory.PurgeStep, then func()) {
	step.JobID = p.job.ID
	proposal := &plan.Propose{Entry: coordinator.EncodePurgeStep(step), Retry: true}
	p.Do(proposal, func() {
		if err := cmp.Or(proposal.Err, p.refresh()); err != nil {
			p.stop(err)
			return
		}
		then()
	})
}

// obstacles explains why each of the storages still has matching keys, and adds the other reasons not to succeed.
func (p *purger) obstacles(left []chunks.Usage, pins int64) (found []purge.Finding) {
	if pins > 0 {
		finding := purge.Finding{Reason: purge.Pinned}
		if p.spec.Force {
			finding = purge.Finding{Reason: purge.StoredAgain, Subject: "the pin table"}
		}
		found = append(found, finding)
	}
	unmanaged := UnmanagedStorages(p.Inspector.Directory(), left)
	for _, usage := range left {
		s := p.storage(usage.Holder)
		if finding, isUnmanaged := unmanaged[usage.Holder]; isUnmanaged && s.obstacle != "" && s.lastError == "" {
			found = append(found, finding)
			continue
		}
		finding := purge.Finding{Subject: purge.StorageName(usage.Holder), Keys: usage.Keys, Error: s.lastError}
		if finding.Reason = cmp.Or(s.obstacle, purge.StoredAgain); finding.Reason != purge.Pinned {
			found = append(found, finding)
		}
	}
	if len(found) == 0 && len(left) > 0 { // The pins have just been released.
		found = append(found, purge.Finding{Reason: purge.Pinned})
	}
	return append(found, p.doubts...)
}

// erase requests an erasure and waits for every replica. gaveUp is true if the deletes have stopped making progress.
func (p *purger) erase(gaveUp bool) {
	p.erasures++
	p.progress.Phase = purge.PhaseErase
	p.saveProgress(func() {
		p.apply(directory.PurgeStep{EraseAt: max(p.timestamp(), 1)}, func() {
			p.awaitReplicas(p.Directory.RequestedErasure(), func(replicas []purge.Finding) {
				// A copy that was being made during the last delete must have had time to be reported.
				p.wait(directory.ReportLag-p.Since(p.lastDeleteAt), func() { p.erased(gaveUp, replicas) })
			})
		})
	})
}

// awaitReplicas polls until all replicas have fulfilled a request, or make no progress. then gets the remaining ones.
//
// A retry is not progress, or a replica with a full disk would keep the purge waiting. It may succeed, though, so the
// purge does not give up before the attempt has ended.
func (p *purger) awaitReplicas(request int64, then func([]purge.Finding)) {
	began, progressAt := p.Now(), p.Now()
	erased := map[string]bool{} // A replica that stops after its confirmation stays erased.
	failed := map[string]bool{} // These have failed after the purge ran out of patience.
	var poll func()
	poll = func() {
		ask := &plan.ConfirmErasure{Request: request}
		p.Do(ask, func() {
			var pending []purge.Finding
			retrying := false
			for _, answer := range ask.Replicas {
				finding := purge.Finding{Reason: purge.ReplicaUnreachable, Subject: answer.Replica, Error: answer.Error}
				switch {
				case erased[answer.Replica]:
					continue
				case answer.State == erasure.Erased:
					erased[answer.Replica], progressAt = true, p.Now()
					continue
				case answer.State == erasure.Working && p.Since(began) < maxErasureTime:
					progressAt = p.Now()
				case answer.State == erasure.Failing:
					finding.Reason = purge.ErasureFailed
					failed[answer.Replica] = p.Since(progressAt) >= purgePatience
				case answer.State == erasure.Retrying:
					finding.Reason = purge.ErasureFailed
					retrying = retrying || !failed[answer.Replica] && p.Since(began) < maxErasureTime
				}
				pending = append(pending, finding)
			}
			if len(pending) == 0 || p.Since(progressAt) >= purgePatience && !retrying {
				then(pending)
				return
			}
			p.wait(pollInterval, poll)
		})
	}
	poll()
}

// erased verifies the purge, unless it is already clear that it must fail or start over.
func (p *purger) erased(gaveUp bool, replicas []purge.Finding) {
	remaining := p.obstacles(p.count(), p.Directory.CountPinsIn(p.spec.Filter))
	if gaveUp || len(replicas)+len(remaining) > 0 || !p.canVerify() {
		p.conclude(gaveUp, replicas)
		return
	}
	// Servers may join meanwhile, and a listing deletes what it finds.
	p.verify(func() { p.survey(func() { p.conclude(false, nil) }) })
}

// conclude checks the index once more after an erasure, and finishes the purge or starts over.
func (p *purger) conclude(gaveUp bool, replicas []purge.Finding) {
	before := p.progress.Obstacles
	remaining := p.withFoundChunks(p.obstacles(p.count(), p.Directory.CountPinsIn(p.spec.Filter)))
	// If the last chunks have gone during the erasure, their token IDs may have survived it.
	changed := gaveUp == (len(remaining) == 0)
	if changed && len(replicas) == 0 && p.erasures < maxErasures {
		p.progressAt = p.Now()
		p.pass()
		return
	}
	if gaveUp && len(remaining) == 0 && len(replicas) == 0 {
		if remaining = before; len(before) == 0 {
			remaining = []purge.Finding{{Reason: purge.StoredAgain, Subject: "the fleet"}}
		}
	}
	obstacles := slices.Concat(replicas, remaining, p.hiddenAdapters())
	p.recordVerdict(obstacles)
	if len(obstacles) == 0 {
		p.finish(nil)
		return
	}
	const maxNamed = 4
	var named []string
	for _, finding := range obstacles[:min(len(obstacles), maxNamed)] {
		named = append(named, finding.String())
	}
	if len(obstacles) > maxNamed {
		named = append(named, fmt.Sprintf("and %d more", len(obstacles)-maxNamed))
	}
	p.finish(&Error{Cause: obstacles[0].Reason, Message: strings.Join(named, "; ")})
}

// limitFindings returns as many findings as the record of a purge can hold, and nil if there are none.
func limitFindings(findings []purge.Finding) []purge.Finding {
	if len(findings) == 0 {
		return nil
	}
	return findings[:min(len(findings), purge.MaxFindings)]
}
