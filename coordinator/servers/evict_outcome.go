package servers

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// minEvictionBackoff is how long deletes through an adapter, or in a pool, are suspended after a first failure.
	minEvictionBackoff = time.Minute
	// maxEvictionBackoff caps that suspension, which doubles with each consecutive failure.
	maxEvictionBackoff = 15 * time.Minute
	// evictionHistoryTTL is how long a failure is remembered after its backoff has ended.
	evictionHistoryTTL = time.Hour
	// maxUnreportedDeletes is how many consecutive times a server may confirm the deletion of a key without
	// reporting it, while it reports other keys. The key is then assumed not to exist.
	maxUnreportedDeletes = 3
)

// evictionBackoff suspends deletes after a failure. The delay doubles with each consecutive failure.
type evictionBackoff struct {
	// failures is the number of consecutive failures.
	failures int
	// delay is the length of the latest suspension, or 0 if the last attempt succeeded.
	delay time.Duration
	// until is the time at which deletes may resume.
	until time.Time
}

// recordFailure counts a failure and suspends deletes from now on, for a delay that doubles from minEvictionBackoff
// up to maxEvictionBackoff.
func (b *evictionBackoff) recordFailure(now time.Time) {
	b.failures++
	b.delay = backoff.Exponential{Initial: minEvictionBackoff, Max: maxEvictionBackoff}.Delay(b.failures)
	b.until = now.Add(b.delay)
}

// active reports whether deletes are suspended. A nil backoff is not active.
func (b *evictionBackoff) active(now time.Time) bool { return b != nil && now.Before(b.until) }

// expired reports whether the suspension ended more than evictionHistoryTTL ago, so that the record can be
// discarded.
func (b *evictionBackoff) expired(now time.Time) bool { return now.Sub(b.until) > evictionHistoryTTL }

// poolHistory tracks the evictions of one tenant in one L2 pool that a server acknowledged in its HTTP response but
// never reported in a cache event.
type poolHistory struct {
	// backoff suspends eviction in the pool after a request of which no key was reported.
	backoff           evictionBackoff
	unreportedDeletes map[chunks.Name]int // key -> consecutive deletes without a report
}

// poolInBackoff reports whether eviction of a tenant's copies in a pool is suspended at time now, because earlier
// deletes there were not reported.
func (e *evictor) poolInBackoff(pool tenantPool, now time.Time) bool {
	history := e.poolHistories[pool]
	return history != nil && history.backoff.active(now)
}

// closeIfComplete reports whether a round is complete: all its requests have returned, and their deletes have been
// reported by cache events or are overdue. Each call removes the settled victims from the requests' awaitingReport
// lists. For a complete round it calls recordOutcome.
func (e *evictor) closeIfComplete(ctx context.Context, round *evictionRound, now time.Time) bool {
	select {
	case <-round.sent:
	default:
		return false
	}
	table := e.directory.Chunks()
	var scratch chunks.Entry
	for _, request := range round.allRequests() {
		request.awaitingReport = slices.DeleteFunc(request.awaitingReport, func(v victim) bool {
			if !v.pool.Has(table, v.Key, &scratch) {
				request.reportedCount++
				return true
			}
			// A key that was used after the delete exists again. A new quota needs a new round.
			return table.LastUsed(v.Key) > request.sentAtClock || e.quotaChanged(round, v.Salt)
		})
		if len(request.awaitingReport) > 0 && now.Before(round.reportDeadline) {
			return false
		}
	}
	e.recordOutcome(ctx, round, now)
	return true
}

// recordOutcome applies the results of a complete round. It starts or extends the backoff of adapters whose requests
// failed, and clears it for those that succeeded. It removes from the directory the keys whose deletion went
// unreported maxUnreportedDeletes times, and discards expired backoff records.
func (e *evictor) recordOutcome(ctx context.Context, round *evictionRound, now time.Time) {
	unreported := map[tenantPool][]victim{} // has an entry for every pool with a successful request
	for _, request := range round.allRequests() {
		adapter := serverAdapter{server: request.server.ID, backend: request.backend}
		switch {
		case request.failed:
			if e.adapterBackoffs[adapter] == nil {
				e.adapterBackoffs[adapter] = &evictionBackoff{}
			}
			e.adapterBackoffs[adapter].recordFailure(now)
		case request.succeeded:
			delete(e.adapterBackoffs, adapter)
			for _, v := range request.victims {
				if _, present := unreported[v.pool]; !present {
					unreported[v.pool] = nil
				}
			}
			for _, v := range request.awaitingReport {
				unreported[v.pool] = append(unreported[v.pool], v)
			}
		}
	}

	for pool, victims := range unreported {
		missing := e.recordUnreported(pool, victims, now)
		if len(missing) == 0 {
			continue
		}
		err := e.removePlacements(ctx, pool.Holder(), missing) // If this fails, a later round finds them again.
		e.logger.Warn("removing evicted keys from the index: the MP server repeatedly confirmed their deletion but "+
			"sent no cache event",
			"server", pool.Instance, "backend", pool.Backend, "keys", len(missing), "error", err)
	}

	maps.DeleteFunc(e.adapterBackoffs, func(_ serverAdapter, b *evictionBackoff) bool { return b.expired(now) })
	maps.DeleteFunc(e.poolHistories, func(_ tenantPool, h *poolHistory) bool {
		return h.backoff.delay == 0 && len(h.unreportedDeletes) == 0 || h.backoff.expired(now)
	})
}

// recordUnreported updates a pool's history with the deletes that were confirmed but not reported, and
// returns the keys that are assumed not to exist.
//
// LMCache confirms a delete even if its storage rejects every key. A request of which no key was reported
// therefore proves nothing about its keys, and puts the pool into backoff instead.
func (e *evictor) recordUnreported(pool tenantPool, victims []victim, now time.Time) (missing []chunks.Key) {
	history := e.poolHistories[pool]
	if history == nil {
		history = &poolHistory{}
		e.poolHistories[pool] = history
	}
	counts := make(map[chunks.Name]int, len(victims))
	var whollyUnreported *evictionRequest
	for _, v := range victims {
		name := v.Name()
		counts[name] = history.unreportedDeletes[name]
		if v.request.reportedCount == 0 {
			whollyUnreported = v.request
			continue
		}
		counts[name]++
		if counts[name] >= maxUnreportedDeletes {
			missing = append(missing, v.Key)
		}
	}
	history.unreportedDeletes = counts

	if whollyUnreported == nil {
		history.backoff = evictionBackoff{until: now}
		return missing
	}
	history.backoff.recordFailure(now)
	e.warnings.Log(e.logger.Warn, "unreported",
		"MP server confirmed an eviction but reported no deleted key",
		"server", whollyUnreported.server.ID, "backend", pool.Backend, "keys", len(whollyUnreported.victims),
		"retry_in", history.backoff.delay,
		"hint", "check that the MP server has permission to delete from its L2 storage")
	return missing
}
