package evict

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

type repeatedUsage struct {
	amount
	at time.Time
}

// duplicates returns the part of a tenant's usage that repeats a file, because servers that share a store without
// declaring it have each reported that file. ok is false if the budget for scans does not allow the count now.
func (p *planner) duplicates(g *goal) (repeated amount, ok bool) {
	overlapping := map[directory.Pool]bool{}
	for pool := range g.pools {
		other := pools.Overlap(p.Directory, pool)
		if other == "" {
			continue
		}
		overlapping[pool] = true
		if theirs, found := pools.Reached(p.Directory, other, topology.Type(pool.Backend)); found {
			overlapping[theirs] = true // A change of "shared" has cleared that side of the record.
		}
	}
	if len(overlapping) < 2 {
		return amount{}, true
	}
	if p.queues.rows > minScanRows { // The count must leave most of the budget for the search for victims.
		maps.DeleteFunc(p.repeated, func(_ string, u repeatedUsage) bool {
			return p.Since(u.at) > max(p.queues.maxAge(), time.Minute)
		})
		if recent, found := p.repeated[g.salt]; found {
			return recent.amount, true
		}
		if !p.queues.mayScan() {
			return amount{}, false
		}
		p.queues.chargeScan()
		defer func() { p.repeated[g.salt] = repeatedUsage{repeated, p.Now()} }()
	}
	table := p.Directory.Chunks()
	var entry chunks.Entry
	table.WalkIn(func(s chunks.Space) bool { return s.Salt == g.salt }, func(h *chunks.Holder, key chunks.Key) bool {
		pool := directory.PoolOf(h)
		isInEarlierPool := func(other chunks.Placement) bool {
			otherPool := directory.PoolOf(&other.Holder)
			return other.Tier == chunks.L2 && overlapping[otherPool] && comparePools(otherPool, pool) < 0 &&
				topology.Type(other.Backend) == topology.Type(pool.Backend)
		}
		if h.Tier == chunks.L2 && overlapping[pool] && table.Find(key, &entry) {
			if i := slices.IndexFunc(entry.Placements, isInEarlierPool); i >= 0 {
				repeated.add(&victim{size: entry.Placements[i].Size})
			}
		}
		return !p.stopping()
	})
	return repeated, true
}
