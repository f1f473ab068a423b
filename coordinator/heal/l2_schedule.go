package heal

import (
	"context"
	"errors"
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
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
	next          time.Time
	delay         time.Duration
	postponements int
}

func (s *poolSchedule) postpone() {
	s.postponements++
	s.delay = poolBackoff.Delay(s.postponements)
	s.next = time.Now().Add(s.delay)
}

// repairPools repairs the incomplete pools one at a time, until ctx ends or the log stops. It rotates through the
// servers that can list a pool. term identifies the repairs in the log.
func (h *Healer) repairPools(ctx context.Context, term uint64) {
	h.abandonPreviousRepair(ctx)
	schedules := map[directory.Pool]*poolSchedule{}
	number := uint64(1) // of the next repair in this term
	var scan scanWatch
	var rechecks rechecks
	for {
		h.abandonStalledScan(ctx, &scan)
		losses, isRecheck := h.pools.IncompletePools(), map[directory.Pool]bool{}
		for _, pool := range h.poolsToRecheck(ctx, &rechecks) {
			losses, isRecheck[pool] = append(losses, directory.IncompletePool{Pool: pool}), true
		}
		for _, loss := range losses {
			if loss.Unlistable {
				continue // A new process of one of the pool's servers resets this.
			}
			schedule := schedules[loss.Pool]
			if schedule == nil {
				schedule = &poolSchedule{}
				schedule.postpone()
				schedules[loss.Pool] = schedule
			}
			if isRecheck[loss.Pool] && loss.Instance == "" && schedule.delay > recheckInterval &&
				schedule.postponements <= maxQuickRechecks {
				schedule.next, schedule.delay = schedule.next.Add(recheckInterval-schedule.delay), recheckInterval
			}
			if time.Now().Before(schedule.next) {
				continue
			}
			// The list of losses may be outdated after the repairs of other pools.
			listers := h.pools.MountingServers(loss.Pool)
			if !h.needsListing(loss.Pool) && !isRecheck[loss.Pool] || len(listers) == 0 {
				continue
			}

			current := h.pools.RepairState().Listing
			if current.Changed >= 0 {
				break // A scan is committing its corrections, which takes seconds.
			}
			if current.Term == term {
				number = max(number, current.Number+1)
			}

			lister := listers[int(number)%len(listers)]
			err := h.repairPool(ctx, directory.Repair{Term: term, Number: number, Pool: loss.Pool}, lister)
			number++
			schedule.postpone()
			delete(rechecks.suspects, loss.Pool)
			if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
				return
			}
			if errors.Is(err, errPoolsChanged) {
				h.opts.Logger.Info("a listing has shown which MP servers share a store; regrouped their pools",
					"backend", loss.Backend, "listed_by", lister.ID)
				delete(schedules, loss.Pool)
				err = nil
			}
			h.Passes.Done(time.Now(), err)
			if err != nil {
				h.warnings.Log(h.opts.Logger.Warn, "l2",
					"cannot reconcile the index with the contents of an L2 storage pool; will retry",
					"instance", loss.Instance, "backend", loss.Backend, "error", err, "retry_in", schedule.delay)
			}
			if !backoff.Sleep(ctx, pageDelay) {
				return
			}
		}

		// Reset the backoff of pools that have been complete for a while.
		maps.DeleteFunc(schedules, func(pool directory.Pool, s *poolSchedule) bool {
			return !h.needsListing(pool) && !isRecheck[pool] && time.Since(s.next) > s.delay
		})
		h.Passes.Done(time.Now(), nil)
		if !backoff.Sleep(ctx, poolCheckInterval) {
			return
		}
	}
}

// needsListing reports whether a pool is incomplete and not known to be unlistable.
func (h *Healer) needsListing(pool directory.Pool) bool {
	loss, incomplete := h.pools.IncompletePool(pool)
	return incomplete && !loss.Unlistable
}

// scanWatch is the repair that the leader has last seen in progress between its own repairs, and since when.
type scanWatch struct {
	term, number uint64
	since        time.Time
}

// abandonStalledScan ends the repair of a scan that was interrupted, which would block all other repairs.
func (h *Healer) abandonStalledScan(ctx context.Context, watch *scanWatch) {
	switch listing := h.pools.RepairState().Listing; {
	case listing.Changed < 0:
	case listing.Term != watch.term || listing.Number != watch.number:
		*watch = scanWatch{term: listing.Term, number: listing.Number, since: time.Now()}
	case time.Since(watch.since) >= maxScanTurn:
		h.abandonPreviousRepair(ctx)
	}
}

// abandonPreviousRepair ends the repair that an earlier leader or a scan left in progress, if any. The pool stays
// incomplete.
func (h *Healer) abandonPreviousRepair(ctx context.Context) {
	listing := h.pools.RepairState().Listing
	if listing.Changed < 0 {
		return
	}
	// A failure does no harm, because the next repair also ends the previous one.
	_, _ = h.commitPoolStep(ctx, directory.Repair{
		Term: listing.Term, Number: listing.Number, Pool: listing.Pool, Step: directory.Abandon,
	})
}

// commitPoolStep commits one entry of a repair.
func (h *Healer) commitPoolStep(ctx context.Context, step directory.Repair) (directory.RepairResult, error) {
	result, err := h.commit(ctx, coordinator.EncodeRepair(step))
	if err != nil {
		return directory.RepairResult{}, err
	}
	return coordinator.DecodeRepaired(result)
}
