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
	// poolCheckInterval is the time between two checks for L2 pools whose index is incomplete.
	poolCheckInterval = 5 * time.Second
	// minPoolBackoff is the delay before the first repair of an incomplete L2 pool. The repair waits because event
	// losses come in bursts.
	minPoolBackoff = 10 * time.Second
	// maxPoolBackoff is the maximum delay between two repairs of one L2 pool.
	maxPoolBackoff = time.Hour
	// pageDelay is the pause between two listing requests. It limits a listing of S3, which returns 1,000 keys per
	// page, to 20,000 keys per second.
	pageDelay = 50 * time.Millisecond
)

// poolBackoff determines the delays between the repairs of one pool. The delay also grows after a success, so that a
// server that keeps losing events is not listed continuously.
var poolBackoff = backoff.Exponential{Initial: minPoolBackoff, Max: maxPoolBackoff}

// poolSchedule holds the exponential backoff between the repairs of one L2 pool.
type poolSchedule struct {
	// next is the earliest start of the next repair.
	next time.Time
	// delay is the backoff delay from which next was computed.
	delay time.Duration
	// postponements counts the calls of postpone.
	postponements int
}

// postpone increases the backoff delay by one step of poolBackoff, and schedules the next repair that long from now.
func (s *poolSchedule) postpone() {
	s.postponements++
	s.delay = poolBackoff.Delay(s.postponements)
	s.next = time.Now().Add(s.delay)
}

// repairPools checks every poolCheckInterval for L2 pools whose index is incomplete after lost events, and repairs them
// one at a time, each with its own backoff. The pool's servers take turns in listing it. term is the leader's Raft
// term, which identifies its repairs in the log. repairPools returns when ctx ends or the log stops.
func (h *Healer) repairPools(ctx context.Context, term uint64) {
	h.abandonPreviousRepair(ctx)
	schedules := map[directory.Pool]*poolSchedule{}
	number := uint64(1) // of the next repair in this term
	for {
		for _, loss := range h.pools.IncompletePools() {
			if loss.Unlistable {
				continue // A new process of one of the pool's servers resets this.
			}
			schedule := schedules[loss.Pool]
			if schedule == nil {
				schedule = &poolSchedule{}
				schedule.postpone()
				schedules[loss.Pool] = schedule
			}
			if time.Now().Before(schedule.next) {
				continue
			}
			// The list of losses may be outdated after the repairs of other pools.
			listers := h.pools.MountingServers(loss.Pool)
			if !h.needsListing(loss.Pool) || len(listers) == 0 {
				continue
			}

			lister := listers[int(number)%len(listers)]
			err := h.repairPool(ctx, directory.Repair{Term: term, Number: number, Pool: loss.Pool}, lister)
			number++
			schedule.postpone()
			if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
				return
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
			return !h.needsListing(pool) && time.Since(s.next) > s.delay
		})
		h.Passes.Done(time.Now(), nil)
		if !backoff.Sleep(ctx, poolCheckInterval) {
			return
		}
	}
}

// needsListing reports whether the index of an L2 pool must be compared with a listing of the pool's keys: the index is
// marked as incomplete after lost cache events, and no earlier repair has marked the pool as impossible to list.
func (h *Healer) needsListing(pool directory.Pool) bool {
	loss, incomplete := h.pools.IncompletePool(pool)
	return incomplete && !loss.Unlistable
}

// abandonPreviousRepair commits an Abandon step if the replicated state shows an L2 pool repair in progress, which an
// earlier leader must have left. It ignores errors.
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

// commitPoolStep commits one log entry of an L2 pool repair. The result says how many keys the entry corrected, and
// whether the repair is still active.
func (h *Healer) commitPoolStep(ctx context.Context, step directory.Repair) (directory.RepairResult, error) {
	result, err := h.commit(ctx, coordinator.EncodeRepair(step))
	if err != nil {
		return directory.RepairResult{}, err
	}
	return coordinator.DecodeRepaired(result)
}
