package repair

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file finds the complete pools that need another listing. The index can lose a key without a gap in any stream,
// as when one server's store is reported before another's earlier delete.

const (
	// recheckInterval is the time between two samples of a bucket.
	recheckInterval = 5 * time.Minute
	// maxSamples limits the requests of one pass, so that they do not hold up the repairs.
	maxSamples = 16
)

// bucketSample is the latest look at the first page of a bucket.
type bucketSample struct {
	at        time.Time
	lacksKeys bool
}

// sampleBuckets samples the complete buckets whose turn it is, and forgets all other pools.
func (s *poolScheduler) sampleBuckets(ctx context.Context) {
	var due []directory.Pool
	samples := map[directory.Pool]bucketSample{}
	for _, pool := range s.opts.Directory.Pools() {
		if !l2type.Of(pool.Backend).Listable || s.needsListing(pool) {
			continue
		}
		samples[pool] = cmp.Or(s.samples[pool], bucketSample{at: time.Now()})
		if time.Since(samples[pool].at) >= recheckInterval {
			due = append(due, pool)
		}
	}
	slices.SortStableFunc(due, func(a, b directory.Pool) int { return samples[a].at.Compare(samples[b].at) })
	for _, pool := range due[:min(len(due), maxSamples)] {
		samples[pool] = bucketSample{lacksKeys: s.lacksKeys(ctx, pool), at: time.Now()}
	}
	s.samples = samples
}

// lacksKeys reports whether the index of a pool lacks a key on the first page of its bucket.
func (h *Repairer) lacksKeys(ctx context.Context, pool directory.Pool) bool {
	d := h.opts.Directory
	listers := h.listersOf(pool)
	if len(listers) == 0 || !backoff.Sleep(ctx, pageDelay) {
		return false
	}
	r := poolRepair{repairer: h, dir: d, pool: pool, lister: listers[0], stores: pools.NewComparer(d)}
	page, err := r.listPage(ctx, "", pageSize)
	if err != nil {
		return false // The next sample tries again.
	}
	isExplained := func(object client.Object) bool {
		if !d.Layout().HasServed(object.Model) {
			return true // The object belongs to another fleet.
		}
		var entry chunks.Entry
		return pool.Has(d.Chunks(), object.Key, &entry) || slices.ContainsFunc(r.bucketCopies(entry), r.mayBeSameBucket)
	}
	lacking := slices.DeleteFunc(page.Entries, isExplained)
	if len(lacking) == 0 {
		return false
	}
	// The objects may be so new that their reports are still on the way, so check them again later.
	if !backoff.Sleep(ctx, directory.ReportLag) {
		return false
	}
	lacking = slices.DeleteFunc(lacking, isExplained)
	return len(lacking) > 0
}
