package jobs

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
)

const (
	// purgePatience is how long a purge retries without progress, once for the servers and once for the replicas. It
	// outlasts the restart of a process, and the expiry of a dead server.
	purgePatience = 45 * time.Second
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
	ActiveReporters() []directory.Reporter
	ExpiredServers() []string
	IsActive(id string) bool
	Pinned(key chunks.Key) int64
	CountPinsIn(filter purge.Filter) int64
	RequestedErasure() int64
}

// purger is the planner of a purge. It deletes in passes until the index lists nothing that matches (purge_delete.go,
// purge_confirm.go), asks the servers what their memory still holds (purge_survey.go), and has every replica erase the
// unused token IDs (purge_erase.go). Finally it inspects the stores (purge_verify.go).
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
	// initialWrites holds, by registration ID, how many keys had entered each L1 when a model's purge began.
	initialWrites map[uint64]int64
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

// runPurge deletes, erases and verifies, and starts over if matching chunks have come or gone meanwhile. A purge that
// cannot delete everything still erases what it can.
func runPurge(t *plan.Task, r *Run) error {
	p := newPurger(r)
	if err := p.prepare(t); err != nil {
		return err
	}
	for round := 1; ; round++ {
		deletedAll, err := p.deleteAll(t)
		if err != nil {
			return err
		}
		unerased, err := p.erase(t)
		if err != nil {
			return err
		}
		if len(p.currentObstacles()) == 0 && deletedAll && len(unerased) == 0 {
			if err := p.verify(t); err != nil {
				return err
			}
		}

		remaining := p.withFoundChunks(p.currentObstacles())
		reappeared := deletedAll && len(remaining) > 0
		// If the last chunks went only during the erasure, their token IDs may have survived it.
		wentLate := !deletedAll && len(remaining) == 0
		switch {
		case len(unerased) > 0:
			return p.conclude(append(unerased, remaining...))
		case (reappeared || wentLate) && round < maxErasures:
			p.progressAt = p.Now()
		case wentLate:
			return p.conclude(p.obstaclesOfLastPass())
		default:
			return p.conclude(remaining)
		}
	}
}

func newPurger(r *Run) *purger {
	p := &purger{
		Run: r, spec: r.job.Purge, progress: &r.job.PurgeProgress, streams: r.watchStreams(""),
		began: r.Now(), progressAt: r.Now(), lastDeleteAt: r.Now(), fewestKeys: math.MaxInt64,
		storages:    map[chunks.Holder]*purgedStorage{},
		failedAt:    map[l2adapter.Adapter]time.Time{},
		sidecars:    map[l2adapter.Adapter]sidecarContact{},
		lostDeletes: map[string]bool{},
		lostBefore:  map[string]bool{},
		memory:      map[string]memoryCheck{},
		nextCountAt: map[string]time.Time{},
	}
	// Every leader makes its own survey, and inherits only the warnings that it could not reconstruct.
	p.progress.IndexWasComplete = false
	for _, warning := range p.progress.Warnings {
		if warning.Reason == purge.NotConfirmed {
			p.warned = append(p.warned, warning)
		}
	}
	return p
}

// prepare lets the index catch up with the servers' reports and, unless the deletes have already begun, their disks.
func (p *purger) prepare(t *plan.Task) error {
	p.observeNames(t)
	p.progressAt = p.Now()
	if p.spec.Model != "" {
		p.initialWrites = p.readWrites(t)
		p.began = p.Now()
		p.lastDeleteAt = p.Now()
	}
	if p.progress.Phase != purge.PhaseSurvey {
		return p.readClocks(t)
	}
	scans := p.startIndexingScans()
	if err := p.readClocks(t); err != nil {
		return err
	}
	for _, doubt := range IndexDoubts(p.Directory) {
		p.lostBefore[doubt.Subject] = true
	}
	return p.awaitIndexingScans(t, scans)
}

// deleteAll deletes in passes until the index lists no matching key and a survey confirms that. It returns false if it
// gives up for lack of progress.
func (p *purger) deleteAll(t *plan.Task) (deletedAll bool, err error) {
	for err == nil {
		left := p.count()
		pins := p.Directory.CountPinsIn(p.spec.Filter)
		if err := p.beginPass(t, left, pins); err != nil {
			return false, err
		}
		switch {
		case p.progress.IndexWasComplete:
			return true, nil
		case p.Since(p.progressAt) >= purgePatience:
			return false, nil
		case len(left) > 0 || pins > 0:
			err = p.deletePage(t, left, pins)
		case len(p.doubts) > 0:
			err = p.repeatSurvey(t)
		default:
			err = p.survey(t)
		}
	}
	return false, err
}

// beginPass discards the evidence that another delete would outdate, and publishes what holds the purge up.
func (p *purger) beginPass(t *plan.Task, left []chunks.Usage, pins int64) error {
	p.progress.Phase = purge.PhaseDelete
	p.verification = nil
	if len(left) > 0 || pins > 0 {
		p.progress.IndexWasComplete = false
		p.doubts = nil
	}
	p.progress.Obstacles = limitFindings(slices.DeleteFunc(p.obstacles(left, pins), func(f purge.Finding) bool {
		return f.Reason == purge.StoredAgain // The storage may only be waiting for its turn.
	}))
	return p.saveProgress(t)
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
		keys += usage.Keys
		bytes += usage.Bytes
	}
	p.progress.DeletedKeys += max(p.progress.LeftKeys-keys, 0)
	p.progress.DeletedBytes += max(p.progress.LeftBytes-bytes, 0)
	p.progress.LeftKeys, p.progress.LeftBytes = keys, bytes
	if keys < p.fewestKeys {
		p.fewestKeys = keys
		p.progressAt = p.Now()
	}
	return left
}

// apply commits a step. It fails if the job has ended.
func (p *purger) apply(t *plan.Task, step directory.PurgeStep) error {
	step.JobID = p.job.ID
	proposal := &plan.Propose{Entry: mpfsm.EncodePurgeStep(step), Retry: true}
	t.Do(proposal)
	return cmp.Or(proposal.Err, p.refresh())
}
