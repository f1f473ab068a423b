package repair

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	poolCheckInterval = 5 * time.Second
	// minPoolBackoff also delays a pool's first repair, because events are lost in bursts.
	minPoolBackoff = 10 * time.Second
	maxPoolBackoff = time.Hour
	// pageDelay is the pause between two pages, and between two repairs. It limits S3, which returns 1,000 keys per
	// page, to 20,000 keys per second.
	pageDelay = 50 * time.Millisecond
	// maxScanTurn is how long one repair of a scan may last. A scan begins a new one every few seconds.
	maxScanTurn = 20 * time.Second
)

// poolBackoff also grows after a success, so a server that keeps losing events is not listed continuously.
var poolBackoff = backoff.Exponential{Initial: minPoolBackoff, Max: maxPoolBackoff}

// poolSchedule is the backoff between the repairs of one pool.
type poolSchedule struct {
	postponements int
	postponedAt   time.Time
}

func (s poolSchedule) delay() time.Duration { return poolBackoff.Delay(s.postponements) }

// poolScheduler decides which pool to list when, for one term.
type poolScheduler struct {
	*Repairer
	// term and number identify the next repair in the log.
	term, number uint64
	schedules    map[directory.Pool]poolSchedule
	samples      map[directory.Pool]bucketSample
	scan         scanWatch
	// misnamed is the result of findMisnamed in this pass.
	misnamed map[directory.Pool]bool
	// recognized holds the result of respelledModelsIn from when each pool was last listed.
	recognized map[poolModel]bool
}

// repairPools repairs the pools that need it one at a time, until ctx ends or the log stops.
func (h *Repairer) repairPools(ctx context.Context, term uint64) {
	s := &poolScheduler{
		Repairer: h, term: term, number: 1,
		schedules: map[directory.Pool]poolSchedule{}, recognized: map[poolModel]bool{},
	}
	h.keepRunning(ctx, "L2 repair", s.run)
}

func (s *poolScheduler) run(ctx context.Context) {
	s.abandonPreviousRepair(ctx)
	for {
		s.abandonStalledScan(ctx, &s.scan)
		s.sampleBuckets(ctx)
		s.misnamed = s.findMisnamed()
		if stopped := s.repairDuePools(ctx); stopped {
			return
		}
		s.resetBackoffs()
		s.Passes.Done(time.Now(), nil)
		if !backoff.Sleep(ctx, poolCheckInterval) {
			return
		}
	}
}

// wantsRepair reports whether a pool is incomplete, a sample has shown that it is, or it has misnamed keys.
func (s *poolScheduler) wantsRepair(pool directory.Pool) bool {
	return s.needsListing(pool) || s.samples[pool].lacksKeys || s.misnamed[pool]
}

// repairDuePools repairs each pool whose backoff has passed, and reports whether ctx has ended or the log has stopped.
func (s *poolScheduler) repairDuePools(ctx context.Context) (stopped bool) {
	for _, pool := range s.opts.Directory.Pools() {
		if !s.wantsRepair(pool) || !s.isDue(pool) {
			continue
		}
		listers := s.listersOf(pool)
		if len(listers) == 0 {
			continue
		}
		if repairInProgress(s.opts.Directory.RepairState().Listing) {
			return false // A scan is committing its corrections, which takes seconds.
		}
		if err := s.repair(ctx, pool, listers); errors.Is(err, cluster.ErrStopped) || !backoff.Sleep(ctx, pageDelay) {
			return true
		}
	}
	return false
}

// listersOf returns the servers that can list a pool. It omits those that have yet to report the location of their
// bucket, because they may turn out to belong to another pool.
func (h *Repairer) listersOf(pool directory.Pool) []directory.Server {
	d := h.opts.Directory
	now := h.opts.Clock.Now()
	return slices.DeleteFunc(d.MountingServers(pool), func(server directory.Server) bool {
		return d.Layout() != nil && pools.IsLocating(d, server, now)
	})
}

// isDue reports whether the backoff of a pool has passed. It starts one if the pool has none.
func (s *poolScheduler) isDue(pool directory.Pool) bool {
	if s.schedules[pool].postponements == 0 {
		s.postpone(pool)
	}
	return time.Since(s.schedules[pool].postponedAt) >= s.schedules[pool].delay()
}

func (s *poolScheduler) postpone(pool directory.Pool) {
	s.schedules[pool] = poolSchedule{postponements: s.schedules[pool].postponements + 1, postponedAt: time.Now()}
}

// repair lists a pool through the next of its servers, and postpones the repair after this one.
func (s *poolScheduler) repair(ctx context.Context, pool directory.Pool, listers []directory.Server) error {
	if last := s.opts.Directory.RepairState().Listing; last.Term == s.term { // Scans take numbers too.
		s.number = max(s.number, last.Number+1)
	}
	lister := listers[s.schedules[pool].postponements%len(listers)]
	models := s.respelledModelsIn(pool)
	err := s.repairPool(ctx, directory.Repair{Term: s.term, Number: s.number, Pool: pool}, lister)
	if err == nil {
		for _, model := range models {
			s.recognized[poolModel{pool, model}] = true
		}
	}
	s.number++
	s.postpone(pool)
	delete(s.samples, pool)
	if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
		return err
	}
	s.Passes.Done(time.Now(), err)
	if err != nil {
		s.warnings.Log(s.opts.Logger.Warn, "l2",
			"cannot reconcile the index with the contents of an L2 storage pool; will retry",
			"instance", pool.Instance, "backend", pool.Backend, "error", err, "retry_in", s.schedules[pool].delay())
	}
	return err
}

// resetBackoffs forgets the backoff of the pools that have been complete for a while.
func (s *poolScheduler) resetBackoffs() {
	maps.DeleteFunc(s.schedules, func(pool directory.Pool, schedule poolSchedule) bool {
		return !s.wantsRepair(pool) && time.Since(schedule.postponedAt) > 2*schedule.delay()
	})
}

// needsListing reports whether a pool is incomplete and not known to be unlistable. A new process of one of
// its servers resets that.
func (h *Repairer) needsListing(pool directory.Pool) bool {
	loss, incomplete := h.opts.Directory.IncompletePool(pool)
	return incomplete && !loss.Unlistable
}

// scanWatch identifies the repair of a scan that the leader has last seen in progress, and when it first saw it.
type scanWatch struct {
	term, number uint64
	since        time.Time
}

// abandonStalledScan ends the repair of a scan that was interrupted, which would block all other repairs.
func (h *Repairer) abandonStalledScan(ctx context.Context, watch *scanWatch) {
	switch listing := h.opts.Directory.RepairState().Listing; {
	case !repairInProgress(listing):
	case listing.Term != watch.term || listing.Number != watch.number:
		*watch = scanWatch{term: listing.Term, number: listing.Number, since: time.Now()}
	case time.Since(watch.since) >= maxScanTurn:
		h.abandonPreviousRepair(ctx)
	}
}

// abandonPreviousRepair ends the repair that an earlier leader or a scan left in progress, if any. The pool stays
// incomplete.
func (h *Repairer) abandonPreviousRepair(ctx context.Context) {
	listing := h.opts.Directory.RepairState().Listing
	if !repairInProgress(listing) {
		return
	}
	// A failure does no harm, because the next repair also ends the previous one.
	_, _ = h.commitPoolStep(ctx, directory.Repair{
		Term: listing.Term, Number: listing.Number, Pool: listing.Pool, Step: directory.Abandon,
	})
}

// commitPoolStep commits one entry of a repair.
func (h *Repairer) commitPoolStep(ctx context.Context, step directory.Repair) (directory.RepairResult, error) {
	result, err := h.commit(ctx, mpfsm.EncodeRepair(step))
	if err != nil {
		return directory.RepairResult{}, err
	}
	return mpfsm.DecodeRepaired(result)
}
