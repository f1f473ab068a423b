package evict

import (
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/oldest"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// This file chooses probes: newer copies whose deletes show whether a silent adapter can delete. See history.go.

// probeSample is the approximate number of chunks among which a probe is chosen.
const probeSample = 1000

// silentPools returns the sorted pools of a goal in which an adapter has reported none of its latest deletes.
func (s *selection) silentPools(g *goal) (silent []directory.Pool) {
	for pool := range g.pools {
		if s.histories[g.in(pool)].needsProbes() {
			silent = append(silent, pool)
		}
	}
	slices.SortFunc(silent, pools.Order)
	return silent
}

// addProbes adds probes to the round for the silent pools of its goals. Expiry probes only with expired chunks.
func (s *selection) addProbes() {
	var goals []*goal
	var queries []*oldest.Query
	for _, g := range s.round.goals {
		for _, pool := range s.silentPools(g) {
			query := &oldest.Query{
				Scope: g.scopeIn(pool), Until: math.MaxInt64,
				Limit: 4 * probeSample, Stride: int(g.pools[pool] / probeSample),
			}
			if g.reason == idle {
				query.Until = g.lastIdleMinute
			}
			goals = append(goals, g)
			queries = append(queries, query)
		}
	}
	if len(queries) == 0 {
		return
	}
	s.round.isRetry = true
	s.scan(queries)
	for i, query := range queries {
		s.probePool(goals[i], query)
	}
}

// probePool adds a probe for each silent server of a pool. It takes the newest suitable copies up to the pool's probe
// position, and then those after it.
func (s *selection) probePool(g *goal, query *oldest.Query) {
	pool := directory.Pool{Instance: query.Instance, Backend: query.Backend}
	history := s.histories[g.in(pool)]
	sample, _ := query.Result()
	position := probePositions[min(history.failedProbes, maxFailedProbes)]
	upToPosition := int(math.Ceil(position * float64(len(sample))))
	slices.Reverse(sample[:upToPosition])
	g.probed = append(g.probed, pool)
	for _, id := range history.silent {
		q := s.filling[l2adapter.Adapter{Server: id, Backend: pool.Backend}]
		if isShared := pool.Instance == ""; isShared && q == nil {
			continue // This round's victims go to other servers.
		}
		// Take the next copy whose delete would be reported.
		for found := false; !found && len(sample) > 0; sample = sample[1:] {
			victims, _ := s.victimsOf(g, &query.Scope, sample[0])
			i := slices.IndexFunc(victims, func(v victim) bool { return !v.noReport })
			found = i >= 0
			if !found {
				continue
			}
			probe := victims[i]
			probe.isProbe = true
			// A native adapter would not report another server's copy. That server gets the probe, and can then become
			// the substitute.
			if q != nil && l2type.Of(pool.Backend).Reports != l2type.ReportsOwnKeys {
				probe.deleter = &q.server
			}
			s.add(probe)
		}
	}
}
