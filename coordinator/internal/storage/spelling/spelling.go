// Package spelling recognizes a model under the name that a bucket lists.
//
// The name of an object begins with its model, which is often a path. Amazon S3 keeps such a name as it is. MinIO lists
// /models//llama as models/llama, and accepts either in requests. A listing does not say which kind of store it is
// from, so a listed name is compared with the models of the fleet. A delete under the fleet's spelling is harmless if
// that guess is wrong, because a store that keeps names has no such object.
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

// Cleaned returns a model's name as a store lists it that treats names as relative paths. A trailing slash stays,
// because the rest of the object's name follows it.
func Cleaned(model string) string {
	const rest = "@"
	return strings.TrimSuffix(path.Clean("/" + model + rest)[1:], rest)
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
	// models maps a cleaned name to the fleet's models that have it. It omits a name that stands only for itself.
	models    map[string][]string
	isIndexed func(chunks.Key) bool
}

// NewResolver returns a Resolver for a fleet's models. isIndexed reports whether the listed pool is known to have a
// key.
func NewResolver(models []string, isIndexed func(chunks.Key) bool) *Resolver {
	r := &Resolver{models: map[string][]string{}, isIndexed: isIndexed}
	for _, model := range models {
		cleaned := Cleaned(model)
		r.models[cleaned] = append(r.models[cleaned], model)
	}
	for cleaned, models := range r.models {
		if len(models) == 1 && models[0] == cleaned {
			delete(r.models, cleaned)
		}
	}
	return r
}

// ForPool returns a Resolver for a listing of a pool that begins now.
func ForPool(d *directory.Directory, pool directory.Pool) *Resolver {
	isIndexed := func(key chunks.Key) bool { return pool.Has(d.Chunks(), key, new(chunks.Entry)) }
	return NewResolver(FleetModels(d), isIndexed)
}

// Resolve returns a listed key with the model that has stored it. If several models of the fleet could have, and the
// index does not say which, the key stays as it is.
func (r *Resolver) Resolve(listed chunks.Key) chunks.Key {
	if len(r.models) == 0 {
		return listed
	}
	candidates := r.models[listed.Model]
	if len(candidates) == 0 {
		// If the store lists a name that it could have cleaned, the cleaned name is another model's.
		delete(r.models, Cleaned(listed.Model))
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
