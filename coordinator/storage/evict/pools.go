package evict

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// This file has the reasons to evict that apply to a pool: its limit, and idle expiry.

const (
	// targetPercent is the share of its limit to which a pool is reduced.
	targetPercent = 90
	// preparePercent is the share of its limit from which a pool's queue is filled, along with those of other pools.
	preparePercent = 75
	// maxOutageHold bounds the pause of expiry after an outage.
	maxOutageHold = 6 * time.Hour
)

// PoolUsage is the size of one L2 pool.
type PoolUsage struct {
	directory.Pool
	Keys, Bytes int64
	// Capacity is the declared capacity in bytes, or 0. If the servers of a shared pool disagree, it is the largest.
	Capacity int64
}

// ListPools returns the pools that have indexed keys or that a server has declared: the shared ones first, and then
// by server and backend.
func ListPools(table *chunks.Table, capacities []directory.Capacity) []PoolUsage {
	byPool := map[directory.Pool]PoolUsage{}
	for _, usage := range table.StorageUsage() {
		if pool := directory.PoolOf(&usage.Holder); isPool(&usage.Holder) {
			byPool[pool] = PoolUsage{Pool: pool, Keys: usage.Keys, Bytes: usage.Bytes}
		}
	}
	for _, declared := range capacities {
		if pool := directory.PoolOf(&declared.Holder); isPool(&declared.Holder) {
			usage := byPool[pool]
			usage.Pool = pool
			usage.Capacity = max(usage.Capacity, declared.Bytes)
			byPool[pool] = usage
		}
	}
	return slices.SortedFunc(maps.Values(byPool), func(a, b PoolUsage) int { return pools.Order(a.Pool, b.Pool) })
}

// Describe returns the pools as a policy sees them, in the same order.
func Describe(d *directory.Directory, list []PoolUsage) []l2policy.Pool {
	described := make([]l2policy.Pool, len(list))
	for i, usage := range list {
		described[i] = l2policy.Pool{
			ID: pools.ID(usage.Pool), Name: pools.Name(d, usage.Pool), Adapter: topology.Type(usage.Backend),
			Bytes: usage.Bytes, Capacity: usage.Capacity,
		}
	}
	return described
}

// isPool reports whether a holder is an L2 pool. The P2P adapter only reads the L1 of other servers.
func isPool(holder *chunks.Holder) bool { return holder.Tier == chunks.L2 && holder.Backend != "p2p" }

// limitGoals returns a goal for each pool above its limit. Deletes in flight count as done, so a pool that keeps
// growing gets its next round without waiting for reports that may never come.
func (p *planner) limitGoals(s *selection) (goals []*goal) {
	if len(p.Policy.Limits) == 0 {
		return nil
	}
	// inFlight was checked before the usage is read, so a report in between can only make the excess look smaller.
	leaving := map[directory.Pool]amount{}
	for _, v := range p.inFlight {
		leaving[v.pool] = leaving[v.pool].plus(v)
	}
	purged := map[directory.Pool]int64{}
	if purges := deletingPurges(p.Directory); len(purges) > 0 {
		p.Directory.Chunks().EachUsage(func(u topology.Usage) {
			if purges.match(u) {
				purged[pools.OfWriter(u.Writer)] += u.Bytes
			}
		})
	}
	wasOver := p.overSince
	wasHeld := p.heldSince
	p.overSince = map[directory.Pool]time.Time{}
	p.heldSince = map[directory.Pool]time.Time{}

	var capacities []directory.Capacity
	if slices.ContainsFunc(p.policies, usesCapacities) {
		capacities = p.Directory.Capacities()
	}
	list := ListPools(p.Directory.Chunks(), capacities)
	limits := p.policies.Limits(Describe(p.Directory, list))
	for i, usage := range list {
		limit := limits[i].Bytes
		if spared := p.unserved.byPool[usage.Pool]; spared.bytes > limit {
			usage.Bytes -= spared.bytes // Emptying the fleet's own cache would not meet the limit either.
		}
		if limit == 0 || usage.Bytes <= limit/100*preparePercent {
			continue
		}
		if usage.Bytes > limit {
			if patience := p.patience(usage.Pool); patience > 0 {
				p.heldSince[usage.Pool] = cmp.Or(wasHeld[usage.Pool], p.Now())
				if p.Since(p.heldSince[usage.Pool]) < patience {
					continue
				}
			}
			p.overSince[usage.Pool] = cmp.Or(wasOver[usage.Pool], p.Now())
			p.poolState(usage.Pool) // The pool needs a report.
		}
		remaining := usage.Bytes - leaving[usage.Pool].bytes - purged[usage.Pool]
		g := &goal{
			reason: overLimit, pool: usage.Pool,
			want:  amount{bytes: remaining - int64(float64(limit)*targetPercent/100)},
			pools: map[directory.Pool]int64{usage.Pool: usage.Keys},
		}
		p.queues.prepare(g)
		if remaining > limit && leaving[usage.Pool].copies < maxVictimsPerRound && s.canDelete(g.in(g.pool)) {
			goals = append(goals, g)
		}
	}
	return goals
}

func usesCapacities(p l2policy.Policy) bool {
	return slices.Contains(slices.Collect(maps.Values(p.Limits)), l2policy.Declared)
}

// idleGoals returns a goal for each pool in which chunks can expire now.
func (p *planner) idleGoals(s *selection) (goals []*goal) {
	now, known := p.ClusterTime(p.Now())
	maxIdle := p.policies.MaxIdle()
	if maxIdle == 0 || !known || p.Now().Before(p.expiryBegins) {
		return nil
	}
	if p.holdEnds.IsZero() {
		p.holdEnds = p.Now().Add(p.outageHold(now, maxIdle))
	}
	if p.Now().Before(p.holdEnds) {
		return nil
	}
	for _, usage := range ListPools(p.Directory.Chunks(), nil) {
		g := &goal{
			reason: idle, pool: usage.Pool,
			want:           amount{copies: math.MaxInt64},
			pools:          map[directory.Pool]int64{usage.Pool: usage.Keys},
			lastIdleMinute: now.Add(-maxIdle).Unix()/60 - 1, // The whole minute must be old enough.
		}
		if !p.busy[g.goalID] && s.canDelete(g.in(g.pool)) {
			goals = append(goals, g)
		}
	}
	return goals
}

// outageHold returns how long a new leader must hold back expiry. After a long outage or a restore from a backup, every
// chunk looks idle only because no use was recorded. Chunks that are in use get time to show it. The state cannot tell
// an outage from a fleet without requests, whose chunks therefore expire later.
func (p *planner) outageHold(clusterNow time.Time, maxIdle time.Duration) time.Duration {
	from, until := p.Directory.Chunks().LastSilence(clusterNow.Unix() / 60)
	if time.Duration(until-from-1)*time.Minute < maxIdle {
		return 0
	}
	return time.Unix(60*(until+1), 0).Add(min(maxIdle, maxOutageHold)).Sub(clusterNow)
}
