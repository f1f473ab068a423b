// Package spelling recognizes a model under the name that a bucket lists.
//
// The name of an object begins with its model, which is often a path. Amazon S3 keeps such a name as it is. MinIO lists
// /models//llama as models/llama, and accepts either in requests. Unless a store is known to preserve names (see
// Stores), a listed name is therefore compared with the models of the fleet. A delete under the fleet's spelling is
// harmless if that guess is wrong, because a store that preserves names has no such object.
//
// Callers: the repair of L2 pools in coordinator/heal, and the planner of purges.
package spelling

import (
	"path"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/attached"
)

// Normalize returns a model's name, normalized as MinIO lists it. Only absolute paths change, because MinIO refuses
// relative ones such as ./llama. A trailing slash stays, because the rest of the object's name follows it.
func Normalize(model string) string {
	if !path.IsAbs(model) {
		return model
	}
	const rest = "@"
	return strings.TrimSuffix(path.Clean(model + rest)[1:], rest)
}

// FleetModels returns the sorted names of the models that the fleet has served, or for which an engine is attached.
func FleetModels(d *directory.Directory) (models []string) {
	if layout := d.Layout(); layout != nil {
		models = layout.Models()
	}
	for _, engine := range attached.Engines(d.Attached()) {
		models = append(models, engine.Model)
	}
	slices.Sort(models)
	return slices.Compact(models)
}

// Resolver translates the keys of one listing. It is not safe for concurrent use.
type Resolver struct {
	// models maps a normalized name to the fleet's models that have it, unless it stands only for itself.
	models    map[string][]string
	isIndexed func(chunks.Key) bool
	store     *store
}

// NewResolver returns a Resolver for a fleet's models. isIndexed reports whether the listed pool is known to have a
// key.
func NewResolver(models []string, isIndexed func(chunks.Key) bool) *Resolver {
	r := &Resolver{models: map[string][]string{}, isIndexed: isIndexed, store: new(store)}
	for _, model := range models {
		normalized := Normalize(model)
		r.models[normalized] = append(r.models[normalized], model)
	}
	for normalized, models := range r.models {
		if len(models) == 1 && models[0] == normalized {
			delete(r.models, normalized)
		}
	}
	return r
}

// Observe notes a listed name as evidence about the store. Resolve does that too.
func (r *Resolver) Observe(listed string) {
	if path.IsAbs(listed) {
		r.store.preservesNames.Store(true)
	}
}

// MayStandFor reports whether the store may have listed an object of model under the given name.
func (r *Resolver) MayStandFor(listed, model string) bool {
	return listed == model || !r.store.preservesNames.Load() && listed == Normalize(model)
}

// Resolve returns a listed key with the model that has stored it. If several models of the fleet could have, and the
// index does not say which, the key stays as it is.
func (r *Resolver) Resolve(listed chunks.Key) chunks.Key {
	r.Observe(listed.Model)
	candidates := r.models[listed.Model]
	if len(candidates) == 0 || r.store.preservesNames.Load() {
		return listed
	}
	if slices.Contains(candidates, listed.Model) && r.isIndexed(listed) {
		return listed
	}
	key := listed
	for _, model := range candidates {
		key.Model = model
		if len(candidates) == 1 || r.isIndexed(key) {
			return key
		}
	}
	return listed
}
