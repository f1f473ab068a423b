package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file supports pins that cover every world size.

// AnyWorld is the world size of a pin that covers engines of every world size. Such a pin needs format level 6.
const AnyWorld = 0

// anyWorld reports whether the scope covers every world size.
func (s *PinScope) anyWorld() bool { return s.World == AnyWorld }

// keysPerChunk returns the number of keys that each pinned chunk counts as. A scope for every world size has no fixed
// set of keys, and counts one.
func (s *PinScope) keysPerChunk() int { return max(s.World, 1) }

// sizedScopes returns the scope itself if it names a world size. Otherwise it returns one scope for each world size
// with which the model is stored, or for a single rank if nothing is stored. The result is the same on all replicas.
func (s *PinScope) sizedScopes(table *chunks.Table) []PinScope {
	if !s.anyWorld() {
		return []PinScope{*s}
	}
	worlds := table.WorldSizes(s.Model)
	if len(worlds) == 0 {
		worlds = []int{1}
	}
	scopes := make([]PinScope, len(worlds))
	for i, world := range worlds {
		scopes[i] = PinScope{Namespace: s.Namespace, World: world}
	}
	return scopes
}

// scopesStoring returns those of the scopes in which a chunk is stored, in any of the given variants.
func (d *Directory) scopesStoring(scopes []PinScope, variants []chunks.Tags, hash []byte) (storing []PinScope) {
	for _, scope := range scopes {
		key := chunks.Key{Hash: hash, Model: scope.Model, Salt: scope.Salt, Rank: chunks.KVRank(scope.World, 0)}
		isStored := func(tags chunks.Tags) bool {
			key.Tags = tags
			return d.isStored(key)
		}
		if slices.ContainsFunc(variants, isStored) {
			storing = append(storing, scope)
		}
	}
	return storing
}

// PinTarget is the model and the world size that a pin applies to.
type PinTarget struct {
	Model string
	World int
}

// PinTargets returns the number of pin objects for each target. Its cost is linear in the number of tenants with pins.
func (d *Directory) PinTargets() map[PinTarget]int {
	d.mu.RLock()
	defer d.mu.RUnlock()
	targets := map[PinTarget]int{}
	for scope, use := range d.pinTable.scopes {
		target := PinTarget{Model: scope.Model, World: scope.World}
		targets[target] += use.objects[classPermanent] + use.objects[classLease]
	}
	return targets
}

// PinHashes returns the concatenated chunk hashes of a tenant's pin object and the length of each, or nil if the tenant
// has no pin with the ID. The caller must not modify the result.
func (d *Directory) PinHashes(salt, id string) (hashes []byte, width int) {
	o, _ := lookup(d, &d.pinTable.objects, pinKey{salt: salt, id: id})
	return o.Hashes, o.Width
}
