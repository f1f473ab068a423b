package evict

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
)

// This file counts what each pool has lost, and finds the evictions that make no progress.

const (
	// stallAfter is how long an eviction may make no progress before it is reported. It exceeds reportTimeout, and the
	// time in which a server usually restarts.
	stallAfter = 30 * time.Second
	// expiryFailureTTL is how long a failed expiry is reported. It exceeds the longest pause between two attempts.
	expiryFailureTTL = 5 * time.Minute
)

// ineffective is the stall of a pool whose deleted files a scan has found.
var ineffective = &l2policy.Stall{Cause: l2policy.Ineffective}

// poolState is the progress of eviction in one pool.
type poolState struct {
	evicted l2policy.Evictions
	// evictedAt is the time of the latest reported delete.
	evictedAt time.Time
	assumed   assumptions

	onlyPinnedRemain bool

	// failure describes the latest failure since evictedAt, or is nil.
	failure *l2policy.Stall
	// Expiry has failed from expiryFailedFrom to expiryFailedAt, if those are not zero.
	expiryFailedFrom, expiryFailedAt time.Time
}

func (p *planner) poolState(pool directory.Pool) *poolState {
	state := p.pools[pool]
	if state == nil {
		state = &poolState{}
		p.pools[pool] = state
	}
	return state
}

// recordFailure notes that victims could not be deleted.
func (p *planner) recordFailure(failure *l2policy.Stall, victims ...victim) {
	for _, v := range victims {
		state := p.poolState(v.pool)
		state.failure = failure
		if v.goal.reason == idle {
			if p.Since(state.expiryFailedAt) > expiryFailureTTL {
				state.expiryFailedFrom = p.Now()
			}
			state.expiryFailedAt = p.Now()
		}
	}
}

// countEvictions removes the victims that have left the index from inFlight, and counts them. It also removes those
// whose server has restarted, because their round may still wait for another server.
func (p *planner) countEvictions() {
	table := p.Directory.Chunks()
	var scratch chunks.Entry
	for id, v := range p.inFlight {
		if v.pool.Has(table, v.Key, &scratch) {
			if server, mounts := p.Directory.MountingServer(v.deleter.ID, v.pool); mounts &&
				server.RegistrationID != v.deleter.RegistrationID {
				delete(p.inFlight, id)
				p.queues.putBack(&v)
			}
			continue
		}
		delete(p.inFlight, id)
		state := p.poolState(v.pool)
		state.evictedAt = p.Now()
		state.failure = nil
		state.expiryFailedAt = time.Time{}
		sum := [...]*l2policy.Amount{
			overQuota: &state.evicted.Quota, overLimit: &state.evicted.Limit, idle: &state.evicted.Idle,
		}[v.goal.reason]
		sum.Keys++
		sum.Bytes += v.size
	}
	if len(p.inFlight) == 0 { // A map never shrinks, and iterating over it costs its largest size.
		p.inFlight = map[copyID]victim{}
	}
}

// report passes the state of the pools to OnReport, and forgets the pools that no longer exist.
func (p *planner) report() {
	clusterNow, _ := p.ClusterTime(p.Now())
	reports := make([]l2policy.PoolReport, 0, len(p.pools))
	for pool, state := range p.pools {
		_, isOver := p.overSince[pool]
		spared, hasUnserved := p.unserved.byPool[pool]
		if !isOver && !hasUnserved && pool.Instance != "" && p.Since(state.evictedAt) > historyTTL {
			if _, mounted := p.Directory.MountingServer(pool.Instance, pool); !mounted {
				delete(p.pools, pool)
				continue
			}
		}
		report := l2policy.PoolReport{
			Instance: pool.Instance, Backend: pool.Backend, Evicted: state.evicted,
			LimitStall: p.limitStall(pool, state), UnservedBytes: spared.bytes, UnservedModels: spared.names,
		}
		if !state.evictedAt.IsZero() {
			report.LastEvicted = clusterNow.Add(-p.Since(state.evictedAt))
		}
		if !state.expiryFailedAt.IsZero() && !p.hasSettledServer(pool) {
			state.expiryFailedAt = time.Time{}
		}
		if p.Since(state.expiryFailedAt) < expiryFailureTTL &&
			state.expiryFailedAt.Sub(state.expiryFailedFrom) >= stallAfter {
			report.ExpiryStall = state.failure
		}
		reports = append(reports, report)
	}
	p.OnReport(reports)
}

// limitStall returns why a pool stays above its limit, or nil if it does not or is still shrinking.
func (p *planner) limitStall(pool directory.Pool, state *poolState) *l2policy.Stall {
	overSince, isOver := p.overSince[pool]
	if !isOver {
		return nil
	}
	isMounted := len(p.Directory.MountingServers(pool)) > 0
	switch {
	case isMounted && state.assumed.refuted:
		return ineffective
	case p.Since(overSince) < stallAfter:
		return nil
	case !isMounted:
		return &l2policy.Stall{Cause: l2policy.NoServer}
	case state.onlyPinnedRemain && state.failure == nil:
		return &l2policy.Stall{Cause: l2policy.Pinned}
	case p.Since(state.evictedAt) < stallAfter, !p.hasSettledServer(pool):
		return nil
	case state.failure != nil:
		return state.failure
	}
	return &l2policy.Stall{Cause: l2policy.Unreported}
}

// hasSettledServer reports whether a server of the pool has been registered for long enough to show progress.
// Earlier failures may only mean that it was down.
func (p *planner) hasSettledServer(pool directory.Pool) bool {
	now, _ := p.ClusterTime(p.Now())
	return slices.ContainsFunc(p.Directory.MountingServers(pool), func(server directory.Server) bool {
		return now.Sub(time.UnixMicro(int64(server.At))) >= stallAfter
	})
}
