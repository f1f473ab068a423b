package evict

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// This file keeps a file from counting twice toward a quota, which happens if several pools stand for one store.

// repeatedUsage is a result of duplicates, and the time at which it was counted.
type repeatedUsage struct {
	bytes int64
	at    time.Time
}

// duplicates returns the bytes of a tenant's usage that count the same file again; see repeats. ok is false if the
// budget for scans does not allow the count now.
func (p *planner) duplicates(g *goal) (repeated int64, ok bool) {
	stores := pools.NewComparer(p.Directory)
	if !p.mayRepeatFiles(g, stores) {
		return 0, true
	}
	if p.queues.rows > minScanRows { // The count must leave most of the budget for the search for victims.
		maps.DeleteFunc(p.repeated, func(_ string, u repeatedUsage) bool {
			return p.Since(u.at) > max(p.queues.maxAge(), time.Minute)
		})
		if recent, found := p.repeated[g.salt]; found {
			return recent.bytes, true
		}
		if !p.queues.mayScan() {
			return 0, false
		}
		p.queues.chargeScan()
		defer func() { p.repeated[g.salt] = repeatedUsage{bytes: repeated, at: p.Now()} }()
	}
	return p.countRepeatedBytes(g, stores), true
}

// countRepeatedBytes walks a tenant's copies in the pools of its goal, and sums those that repeat another one.
func (p *planner) countRepeatedBytes(g *goal, stores *pools.Comparer) (repeated int64) {
	table := p.Directory.Chunks()
	var entry chunks.Entry
	table.WalkIn(func(s chunks.Namespace) bool { return s.Salt == g.salt },
		func(h *chunks.Holder, key chunks.Key) bool {
			pool := directory.PoolOf(h)
			if h.Tier != chunks.L2 || !table.Find(key, &entry) {
				return !p.stopping()
			}
			copies := slices.DeleteFunc(entry.Placements, func(c chunks.Placement) bool {
				return c.Tier != chunks.L2 || g.pools[directory.PoolOf(&c.Holder)] == 0
			})
			i := slices.IndexFunc(copies, func(c chunks.Placement) bool { return directory.PoolOf(&c.Holder) == pool })
			countsInstead := func(other chunks.Placement) bool { return repeats(stores, copies[i], other) }
			if i >= 0 && slices.ContainsFunc(copies, countsInstead) {
				repeated += copies[i].Size
			}
			return !p.stopping()
		})
	return repeated
}

// mayRepeatFiles reports whether two pools of a goal can list the same file.
func (p *planner) mayRepeatFiles(g *goal, stores *pools.Comparer) bool {
	if len(g.pools) < 2 {
		return false
	}
	hasFoundFiles := p.Directory.RepairState().Added > 0
	seen := map[string]bool{} // Two pools have one ID until a confirmed scan merges them, or after a reboot.
	for pool := range g.pools {
		a := stores.Record(pool)
		mayBeOnNetwork := a.Boot == "" // Only a store that is local to a machine has a boot ID.
		if (hasFoundFiles && mayBeOnNetwork) || seen[a.Store] || pools.Overlap(p.Directory, pool) != "" {
			return true
		}
		seen[a.Store] = a.Store != ""
	}
	return false
}

// repeats reports whether a copy is the same file as another one that counts instead. It is if their pools are one
// store, or if they may be one and only a scan has found the copy. A reported copy counts before a found one, and
// otherwise that of the first pool.
func repeats(stores *pools.Comparer, c, other chunks.Placement) bool {
	pool := directory.PoolOf(&c.Holder)
	otherPool := directory.PoolOf(&other.Holder)
	wasFound := foundByScan(c)
	otherWasFound := foundByScan(other)
	countsFirst := pools.Order(pool, otherPool) <= 0
	if wasFound != otherWasFound {
		countsFirst = otherWasFound
	}
	if countsFirst {
		return false
	}
	relation := stores.Compare(pool, otherPool)
	return relation == pools.Same || (relation == pools.Unknown && wasFound)
}
