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
	// poolCheckInterval is the time between two checks for L2 storage pools whose index may be wrong, for example after
	// lost cache events.
	poolCheckInterval = 5 * time.Second
	// minPoolBackoff is the delay before the first repair of an L2 pool whose index may be wrong. The repair waits
	// because losses of cache events come in bursts.
	minPoolBackoff = 10 * time.Second
	// maxPoolBackoff is the maximum delay between two repairs of the index of one L2 storage pool.
	maxPoolBackoff = time.Hour
	// pageDelay is the pause between two requests for a page of an L2 pool's keys, and between the repairs of two
	// pools. It limits the reading of S3, which returns 1,000 keys per page, to 20,000 keys per second.
	pageDelay = 50 * time.Millisecond
)

// poolBackoff determines the delays between the repairs of one L2 pool's index. The delay also grows after a success,
// so that the leader does not continuously read all keys from a server that keeps losing cache events.
var poolBackoff = backoff.Exponential{Initial: minPoolBackoff, Max: maxPoolBackoff}

// poolSchedule holds the exponential backoff between the repairs of the index of one L2 storage pool.
type poolSchedule struct {
	// next is the earliest start of the next repair of the L2 pool's index.
	next time.Time
	// delay is the current backoff delay between two repairs of the L2 pool's index. next was computed from it.
	delay time.Duration
	// postponements is the number of backoff steps so far: one before the L2 pool's first repair, and one after each
	// attempt.
	postponements int
}

// postpone increases the backoff delay by one step of poolBackoff, and schedules the next repair of the L2 pool's index
// that long from now.
func (s *poolSchedule) postpone() {
	s.postponements++
	s.delay = poolBackoff.Delay(s.postponements)
	s.next = time.Now().Add(s.delay)
}

// repairPools checks every poolCheckInterval for L2 pools whose index may be wrong, for example after lost cache
// events, and repairs them one at a time, each with its own backoff. It first ends any repair that an earlier leader
// left in progress. It skips a pool whose keys cannot be enumerated or that has no usable MP server. The server from
// which the keys are read rotates with the repair's number. Each check and each repair is counted in Passes, and
// failures are logged.
//
// term is the leader's Raft term, which identifies its repairs in the log. repairPools returns when ctx ends or the log
// stops. A pool is the storage behind an L2 adapter, either private to one MP server or shared by several.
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

// needsListing reports whether an L2 pool needs a repair, which reads all of the pool's keys from an MP server and
// compares them with the index. That is so if the index is marked as incomplete, for example after lost cache events,
// and no earlier repair has marked the pool as unlistable (impossible to repair).
func (h *Healer) needsListing(pool directory.Pool) bool {
	loss, incomplete := h.pools.IncompletePool(pool)
	return incomplete && !loss.Unlistable
}

// abandonPreviousRepair commits a log entry that ends the L2 pool repair that an earlier leader left in progress, if
// the replicated state shows one. The pool's index stays marked as incomplete. It ignores errors.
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

// commitPoolStep commits one log entry of the repair of an L2 pool's index, such as its start or a set of keys to add
// or remove. The result says how many keys the entry corrected, and whether the repair is still active, that is,
// whether the state machine accepts its further entries.
func (h *Healer) commitPoolStep(ctx context.Context, step directory.Repair) (directory.RepairResult, error) {
	result, err := h.commit(ctx, coordinator.EncodeRepair(step))
	if err != nil {
		return directory.RepairResult{}, err
	}
	return coordinator.DecodeRepaired(result)
}
