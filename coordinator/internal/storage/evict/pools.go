package evict

import (
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/internal/l2policy"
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
func ListPools(table *chunks.Table, capacities []directory.Capacity) (pools []PoolUsage) {
	indexOf := map[directory.Pool]int{}
	find := func(holder *chunks.Holder) *PoolUsage {
		pool := directory.PoolOf(holder)
		if _, found := indexOf[pool]; !found {
			indexOf[pool] = len(pools)
			pools = append(pools, PoolUsage{Pool: pool})
		}
		return &pools[indexOf[pool]]
	}
	for _, usage := range table.StorageUsage() {
		if isPool(&usage.Holder) {
			pool := find(&usage.Holder)
			pool.Keys, pool.Bytes = usage.Keys, usage.Bytes
		}
	}
	for _, declared := range capacities {
		if isPool(&declared.Holder) {
			pool := find(&declared.Holder)
			pool.Capacity = max(pool.Capacity, declared.Bytes)
		}
	}
	slices.SortFunc(pools, func(a, b PoolUsage) int { return comparePools(a.Pool, b.Pool) })
	return pools
}

// isPool reports whether a holder is an L2 pool. The P2P adapter only reads the L1 of other servers.
func isPool(holder *chunks.Holder) bool { return holder.Tier == chunks.L2 && holder.Backend != "p2p" }

// limitGoals returns a goal for each pool above its limit. Deletes in flight count as done, so a pool that keeps
// growing gets its next round without waiting for reports that may never come.
func (p *planner) limitGoals(s *selection) (goals []*goal) {
	if len(p.Policy.Limits) == 0 {
		return nil
	}
	var capacities []directory.Capacity
	for _, limit := range p.Policy.Limits {
		if limit == l2policy.Declared && capacities == nil {
			capacities = p.Directory.Capacities()
		}
	}
	// inFlight was checked before the usage is read, so a report in between can only make the excess look smaller.
	leaving := map[directory.Pool]amount{}
	for _, v := range p.inFlight {
		sum := leaving[v.pool]
		sum.add(&v)
		leaving[v.pool] = sum
	}
	for _, state := range p.pools {
		state.isOver = false
	}

	for _, usage := range ListPools(p.Directory.Chunks(), capacities) {
		limit := p.Policy.Limit(topology.Type(usage.Backend), usage.Capacity)
		if limit == 0 || usage.Bytes <= limit/100*preparePercent {
			continue
		}
		if usage.Bytes > limit {
			p.poolState(usage.Pool).markOver(p.Now())
		}
		remaining := usage.Bytes - leaving[usage.Pool].bytes
		g := &goal{
			goalID: goalID{reason: overLimit, pool: usage.Pool},
			want:   amount{bytes: remaining - int64(float64(limit)*targetPercent/100)},
			pools:  map[directory.Pool]int64{usage.Pool: usage.Keys},
		}
		p.queues.prepare(g)
		if remaining > limit && leaving[usage.Pool].copies < maxVictimsPerRound && s.canDeleteInPool(g) {
			goals = append(goals, g)
		}
	}
	return goals
}

// idleGoals returns a goal for each pool in which chunks can expire now.
func (p *planner) idleGoals(s *selection) (goals []*goal) {
	now, known := p.clusterTime(p.Now())
	if p.Policy.MaxIdle == 0 || !known || p.Now().Before(p.expiryBegins) {
		return nil
	}
	if p.holdEnds.IsZero() {
		p.holdEnds = p.Now().Add(p.outageHold(now))
	}
	if p.Now().Before(p.holdEnds) {
		return nil
	}
	for _, usage := range ListPools(p.Directory.Chunks(), nil) {
		g := &goal{
			goalID:         goalID{reason: idle, pool: usage.Pool},
			want:           amount{copies: math.MaxInt64},
			pools:          map[directory.Pool]int64{usage.Pool: usage.Keys},
			lastIdleMinute: now.Add(-p.Policy.MaxIdle).Unix()/60 - 1, // The whole minute must be old enough.
		}
		if !p.busy[g.goalID] && s.canDeleteInPool(g) {
			goals = append(goals, g)
		}
	}
	return goals
}

// outageHold returns how long a new leader must hold back expiry. After a long outage or a restore from a backup, every
// chunk looks idle only because no use was recorded. Chunks that are in use get time to show it. The state cannot tell
// an outage from a fleet without requests, whose chunks therefore expire later.
func (p *planner) outageHold(clusterNow time.Time) time.Duration {
	from, until := p.Directory.Chunks().LastSilence(clusterNow.Unix() / 60)
	if time.Duration(until-from-1)*time.Minute < p.Policy.MaxIdle {
		return 0
	}
	return time.Unix(60*(until+1), 0).Add(min(p.Policy.MaxIdle, maxOutageHold)).Sub(clusterNow)
}
