package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/pinview"
)

// This file supports pins that cover every world size, and implements package pinview.

// anyWorld reports whether the scope covers every world size.
func (s *PinScope) anyWorld() bool { return s.World == pinview.AnyWorld }

// keysPerChunk returns the number of keys that each pinned chunk counts as. A scope for every world size has no fixed
// set of keys, and counts one.
func (s *PinScope) keysPerChunk() int { return max(s.World, 1) }

// sizedScopes returns the scope itself if it names a world size. Otherwise it returns one scope for each world size
// with which the model is stored, or for a single rank if nothing is stored. The result is the same on all replicas.
func (s *PinScope) sizedScopes(table *chunks.Table) []PinScope {
	if !s.anyWorld() {
		return []PinScope{*s}
	}
	worlds := pinview.WorldSizes(table, s.Model)
	if len(worlds) == 0 {
		worlds = []int{1}
	}
	scopes := make([]PinScope, len(worlds))
	for i, world := range worlds {
		scopes[i] = PinScope{Space: s.Space, World: world}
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

func init() {
	pinview.Of = func(directory any) pinview.Table { return pinView{directory.(*Directory)} }
}

// pinView implements pinview.Table.
type pinView struct{ d *Directory }

func (v pinView) Targets() map[pinview.Target]int {
	v.d.mu.RLock()
	defer v.d.mu.RUnlock()
	targets := map[pinview.Target]int{}
	for scope, use := range v.d.pinTable.scopes {
		target := pinview.Target{Model: scope.Model, World: scope.World}
		targets[target] += use.objects[classPermanent] + use.objects[classLease]
	}
	return targets
}

func (v pinView) Hashes(salt, id string) (hashes []byte, width int) {
	o, _ := lookup(v.d, &v.d.pinTable.objects, pinKey{salt: salt, id: id})
	return o.Hashes, o.Width
}
