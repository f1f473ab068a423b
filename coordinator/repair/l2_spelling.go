package repair

import (
	"context"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/spelling"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// A bucket is often listed before the first engine starts. If it changes the spelling of that engine's model, the
// objects are then indexed under a name that no lookup uses. Only the engine's first stores can show that, because the
// listed name may also be another model's. This file finds such buckets, for another listing.

// poolModel is a model of the fleet in one pool.
type poolModel struct {
	pool  directory.Pool
	model string
}

// findMisnamed returns the pools that have keys under both the name and the normalized name of a model of the fleet,
// and have not been listed in this term since that was first the case.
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
		withOwnName := s.bucketsWith(model)
		for pool := range s.bucketsWith(normalized) {
			if withOwnName[pool] && !s.recognized[poolModel{pool, model}] {
				misnamed[pool] = true
			}
		}
	}
	return misnamed
}

// respelledModels returns the fleet's models that a bucket may list under another name.
func (h *Repairer) respelledModels() []string {
	isNormal := func(model string) bool { return spelling.Normalize(model) == model }
	return slices.DeleteFunc(spelling.FleetModels(h.opts.Directory), isNormal)
}

// respelledModelsIn returns those of respelledModels of which a pool has keys.
func (h *Repairer) respelledModelsIn(pool directory.Pool) []string {
	return slices.DeleteFunc(h.respelledModels(), func(model string) bool { return !h.bucketsWith(model)[pool] })
}

// bucketsWith returns the listable pools that have keys of a model.
func (h *Repairer) bucketsWith(model string) map[directory.Pool]bool {
	buckets := map[directory.Pool]bool{}
	isModel := func(space chunks.Namespace) bool { return space.Model == model }
	for _, usage := range h.opts.Directory.Chunks().UsageIn(isModel) {
		if pool := directory.PoolOf(&usage.Holder); usage.Tier == chunks.L2 && l2type.Of(pool.Backend).Listable {
			buckets[pool] = true
		}
	}
	return buckets
}

// learnNames reads the listing until it shows how the store treats names, so that the repair names every object in the
// same way. It does nothing if that is known, or if the pool has no key that could show it.
func (r *poolRepair) learnNames(ctx context.Context) error {
	if !r.names.IsUndecided() || len(r.repairer.respelledModelsIn(r.pool)) == 0 {
		return nil
	}
	for token := ""; backoff.Sleep(ctx, pageDelay); {
		page, err := r.listPage(ctx, token, pageSize)
		if err != nil || page.Next == "" || !r.names.IsUndecided() {
			return err
		}
		token = page.Next
	}
	return ctx.Err()
}
