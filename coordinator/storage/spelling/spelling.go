// Package spelling recognizes a model under the name that a bucket lists.
//
// The name of an object begins with its model, which is often a path. Amazon S3 and Ceph keep such a name as it is.
// MinIO lists /models//llama as models/llama, and accepts either in requests. SeaweedFS also lists ./llama as llama,
// and does not list ../llama at all. Nothing says which kind a store is, so its listings must show that (see Stores).
//
// Until they have, a repair indexes the listed names, and a purge deletes under the fleet's spelling. That is harmless
// if the guess is wrong, because a store that preserves names has no such object.
package spelling

import (
	"path"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// restOfName stands for what follows the model in the name of an object.
const restOfName = "@"

// Normalize returns a model's name as a store lists it if it treats names as paths. A trailing slash stays, because
// the rest of the object's name follows it.
func Normalize(model string) string {
	return strings.TrimSuffix(path.Clean("/" + model + restOfName)[1:], restOfName)
}

// LeavesBucket reports whether such a store keeps a model's objects outside the bucket, where no listing finds them.
func LeavesBucket(model string) bool {
	return strings.HasPrefix(path.Clean("./"+model+restOfName), "../")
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

// PreservesNames reports whether the store is known to list every name as it was written.
func (r *Resolver) PreservesNames() bool { return r.store.preservesNames.Load() }

// IsUndecided reports whether no listing has shown yet how the store treats names.
func (r *Resolver) IsUndecided() bool { return !r.PreservesNames() && !r.store.normalizesNames.Load() }

// MayStandFor reports whether the store may have listed an object of model under the given name.
func (r *Resolver) MayStandFor(listed, model string) bool {
	return listed == model || !r.PreservesNames() && listed == Normalize(model)
}

// Resolve returns a listed key with the model that has stored it, and notes what the key shows about the store. The key
// stays as it is unless the index has it under another spelling, or the store is known to normalize names and only one
// model of the fleet fits.
func (r *Resolver) Resolve(listed chunks.Key) chunks.Key {
	return r.resolve(listed, r.store.normalizesNames.Load())
}

// Guess is like Resolve, but assumes that the store normalizes names unless it is known to preserve them.
func (r *Resolver) Guess(listed chunks.Key) chunks.Key { return r.resolve(listed, true) }

func (r *Resolver) resolve(listed chunks.Key, normalizesNames bool) chunks.Key {
	if Normalize(listed.Model) != listed.Model {
		r.store.preservesNames.Store(true)
	}
	candidates := r.models[listed.Model]
	if len(candidates) == 0 || r.PreservesNames() {
		return listed
	}
	if slices.Contains(candidates, listed.Model) && r.isIndexed(listed) {
		return listed
	}
	key := listed
	for _, key.Model = range candidates {
		if len(candidates) == 1 && normalizesNames {
			return key
		}
		if r.isIndexed(key) {
			r.store.normalizesNames.Store(true)
			return key
		}
	}
	return listed
}
