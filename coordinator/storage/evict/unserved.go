package evict

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// A listing or scan indexes all that a store holds, and another fleet may be using it too. The chunks of a model that
// this fleet has never served are therefore evicted only with the operator's consent.

// maxNamedModels is the number of unserved models that the report names for each pool.
const maxNamedModels = 4

// unserved is the usage of the models that must be spared.
type unserved struct {
	models map[string]bool
	byPool map[directory.Pool]unservedUsage
	// added is directory.RepairState.Added at the time of the count.
	added uint64
}

type unservedUsage struct {
	bytes int64
	names []string // of the first models in alphabetical order
}

// mayEvict reports whether the fleet has served a model, or the operator has consented to its eviction.
func (p *planner) mayEvict(model string) bool {
	return p.Directory.Layout().HasServed(model) || p.policies.Consents(model)
}

// hasReasonToEvict reports whether any limit, maximum idle time or quota is set.
func (p *planner) hasReasonToEvict() bool {
	return len(p.Policy.Limits) > 0 || p.Policy.MaxIdle != 0 || p.Directory.HasQuotas()
}

// updateUnserved counts the chunks that must be spared. Only a repair can add them, so most fleets skip the count.
func (p *planner) updateUnserved() {
	added := p.Directory.RepairState().Added
	if p.Directory.Layout() == nil || !p.hasReasonToEvict() {
		p.unserved = unserved{}
		return
	}
	if added == p.unserved.added && len(p.unserved.models) == 0 {
		return
	}
	u := unserved{models: map[string]bool{}, byPool: map[directory.Pool]unservedUsage{}, added: added}
	p.Directory.Chunks().EachUsage(func(usage topology.Usage) {
		if isL1 := usage.Backend == ""; isL1 || p.mayEvict(usage.Model) {
			return
		}
		pool := pools.OfWriter(usage.Writer)
		sum := u.byPool[pool]
		names := append(sum.names, usage.Model)
		slices.Sort(names)
		names = slices.Compact(names)
		u.byPool[pool] = unservedUsage{bytes: sum.bytes + usage.Bytes, names: names[:min(len(names), maxNamedModels)]}
		u.models[usage.Model] = true
		p.poolState(pool) // The pool needs a report.
	})
	if !maps.Equal(u.models, p.unserved.models) {
		clear(p.queues.byGoal) // They may lack the oldest chunks that can now be evicted.
	}
	p.unserved = u
}
