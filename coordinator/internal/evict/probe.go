package evict

import (
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/oldest"
)

// probeSample is the approximate number of chunks among which a probe is chosen.
const probeSample = 1000

// silentPools returns the sorted pools of a goal in which an adapter has reported none of its latest deletes.
func (s *selection) silentPools(g *goal) (pools []directory.Pool) {
	for pool := range g.pools {
		if history := s.histories[goalPool{goal: g.goalID, Pool: pool}]; history != nil && history.silentServer != "" {
			pools = append(pools, pool)
		}
	}
	slices.SortFunc(pools, comparePools)
	return pools
}

// addProbes adds one probe to the round for each silent pool of its goals. Expiry probes only with expired chunks.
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
			g.probed = append(g.probed, pool)
			goals, queries = append(goals, g), append(queries, query)
		}
	}
	if len(queries) == 0 {
		return
	}
	s.round.isRetry = true
	s.queues.scan(queries, s.Env)
	for i, query := range queries {
		if probe, found := s.findProbe(goals[i], query); found {
			probe.isProbe = true
			s.add(probe)
		}
	}
}

// findProbe returns the newest copy up to the pool's probe position that the silent server should report. If there is
// none, it returns the next one after that position.
func (s *selection) findProbe(g *goal, query *oldest.Query) (probe victim, found bool) {
	pool := directory.Pool{Instance: query.Instance, Backend: query.Backend}
	history := s.histories[goalPool{goal: g.goalID, Pool: pool}]
	sample, _ := query.Result()
	position := int(math.Ceil(history.probePosition() * float64(len(sample))))
	slices.Reverse(sample[:position])
	for _, candidate := range sample {
		victims, _ := s.victimsOf(g, &query.Scope, candidate)
		for _, v := range victims {
			if v.deleter.ID == history.silentServer && !v.noReport {
				return v, true
			}
		}
	}
	return victim{}, false
}
