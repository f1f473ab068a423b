package evict

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// quotaGoals returns a goal for each tenant whose L2 usage has reached its watermark, sorted by salt. Copies that
// cannot be deleted now do not count as usage, because other copies would be evicted in their place. Neither do
// those of unserved models, or those that are being deleted for another reason.
func (p *planner) quotaGoals(s *selection) (goals []*goal) {
	d := p.Directory
	if !d.HasQuotas() {
		return nil
	}
	purges := deletingPurges(d)
	// Find the tenants whose total usage has reached the watermark, and that have no open round.
	usage := map[goalPool]amount{}
	totalBytes := map[string]int64{}
	d.Chunks().EachUsage(func(u topology.Usage) {
		if isL2 := u.Backend != ""; isL2 && !p.unserved.models[u.Model] && !purges.match(u) {
			id := goalID{reason: overQuota, salt: u.Salt}.in(pools.OfWriter(u.Writer))
			usage[id] = amount{copies: usage[id].copies + u.Keys, bytes: usage[id].bytes + u.Bytes}
			totalBytes[u.Salt] += u.Bytes
		}
	})
	maps.DeleteFunc(totalBytes, func(salt string, bytes int64) bool {
		return p.busy[goalID{reason: overQuota, salt: salt}] || !p.exceeds(d.EffectiveQuota(salt), bytes)
	})

	// Of their usage, count only what can be deleted now and is not being deleted yet.
	bySalt := map[string]*goal{}
	deletableBytes := map[string]int64{}
	for _, v := range p.inFlight {
		deletableBytes[v.Salt] -= v.size
	}
	for id, size := range usage {
		salt := id.goal.salt
		if totalBytes[salt] == 0 || !s.canDelete(id) {
			continue
		}
		if bySalt[salt] == nil {
			bySalt[salt] = &goal{goalID: id.goal, pools: map[directory.Pool]int64{}}
		}
		bySalt[salt].pools[id.Pool] = size.copies
		deletableBytes[salt] += size.bytes
	}

	for _, salt := range slices.Sorted(maps.Keys(bySalt)) {
		g := bySalt[salt]
		quota := d.EffectiveQuota(salt)
		if !p.exceeds(quota, deletableBytes[salt]) {
			continue
		}
		g.want.copies = g.copies() // A quota of 0 evicts everything.
		if quota > 0 {
			if repeated, ok := p.duplicates(g); !ok || !p.exceeds(quota, deletableBytes[salt]-repeated) {
				continue
			}
			g.want.copies = max(int64(p.Ratio*float64(g.want.copies)), 1)
		}
		g.holds = func() bool { return d.EffectiveQuota(salt) == quota }
		goals = append(goals, g)
	}
	return goals
}

// exceeds reports whether a usage has reached the watermark of a quota.
func (p *planner) exceeds(quota, bytes int64) bool {
	return quota != directory.NoQuota && bytes > 0 && float64(bytes) >= p.Watermark*float64(quota)
}
