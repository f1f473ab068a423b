package heal

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/spelling"
	"github.com/kvctrl/kvctrl/internal/l2/l2type"
)

// A bucket is often listed before the first engine starts. If it changes the spelling of that engine's model, the
// objects are then indexed under a name that no lookup uses. This file finds such buckets, for another listing.

// poolModel is a model of the fleet in one pool.
type poolModel struct {
	pool  directory.Pool
	model string
}

// findMisnamed returns the pools that have keys under the normalized name of one of the fleet's models, and have not
// been listed in this term since that model appeared.
func (s *poolScheduler) findMisnamed() map[directory.Pool]bool {
	d := s.opts.Directory
	misnamed := map[directory.Pool]bool{}
	existing := d.Pools()
	maps.DeleteFunc(s.recognized, func(m poolModel, _ bool) bool { return !slices.Contains(existing, m.pool) })
	indexed := d.Chunks().Models()
	for _, model := range s.respelledModels() {
		normalized := spelling.Normalize(model)
		if !slices.Contains(indexed, normalized) {
			continue
		}
		for _, usage := range d.Chunks().UsageIn(func(space chunks.Space) bool { return space.Model == normalized }) {
			pool := directory.PoolOf(&usage.Holder)
			if usage.Tier == chunks.L2 && l2type.Of(pool.Backend).Listable && !s.recognized[poolModel{pool, model}] {
				misnamed[pool] = true
			}
		}
	}
	return misnamed
}

// respelledModels returns the fleet's models that a bucket may list under another name.
func (h *Healer) respelledModels() []string {
	isNormal := func(model string) bool { return spelling.Normalize(model) == model }
	return slices.DeleteFunc(spelling.FleetModels(h.opts.Directory), isNormal)
}
