package feed

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/routers"
)

// namespace holds a subscription's state for the chunks of one model, tenant and set of tags.
type namespace struct {
	space chunks.Space
	model string // the name under which routers know the model or its LoRA adapter

	// layouts lists the parts of a chunk for each kind of engine that uses the model. Engines differ in their
	// world size or hash width.
	layouts    [][]chunks.Part
	generation int // the subscription.generation at which layouts was read

	published map[string]uint64 // chunkKey -> checksum of the published copies
	hybrid    hybridIndex       // nil unless an engine stores several object groups
}

func newNamespace(space chunks.Space) *namespace {
	return &namespace{
		space: space, model: routers.Adapter(space.Model, space.Tags.Map()[routers.TagLoRA]),
		published: map[string]uint64{},
	}
}

// hasOnlyKnownTags reports whether chunks with these tags may be published. Routers distinguish only models,
// LoRA adapters and tenants. The tags that an engine derives from its own settings are harmless. A chunk with
// a tag that a client chose would be offered to all clients.
func hasOnlyKnownTags(tags chunks.Tags) bool {
	for name := range tags.All() {
		if name != routers.TagLoRA && !chunks.IsDeploymentTag(name) {
			return false
		}
	}
	return true
}

// refreshLayouts reads the engine layouts from the table, at most once per generation.
func (ns *namespace) refreshLayouts(table *chunks.Table, generation int) {
	if ns.generation == generation {
		return
	}
	ns.layouts, ns.generation = table.EnginesIn(ns.space), generation
	isHybrid := slices.ContainsFunc(ns.layouts, func(parts []chunks.Part) bool {
		return parts[0].Group != parts[len(parts)-1].Group
	})
	if !isHybrid {
		ns.hybrid = nil
	} else if ns.hybrid == nil {
		ns.hybrid = hybridIndex{}
	}
}

// chunkKey returns the hash under which the subscriber knows a chunk: the chunk hash followed by the tags.
// The tags keep two revisions of a model apart. The key of "" (no parent) is "".
func (ns *namespace) chunkKey(hash string) string {
	if hash == "" {
		return ""
	}
	return hash + string(ns.space.Tags)
}

func (ns *namespace) isPublished(hash string) bool { return ns.published[ns.chunkKey(hash)] != 0 }

func (ns *namespace) isEmpty() bool { return len(ns.published) == 0 && len(ns.hybrid) == 0 }

// trackedHashes yields the hashes of all chunks for which the namespace holds state. The caller may
// reconcile chunks during the iteration.
func (ns *namespace) trackedHashes() iter.Seq[string] {
	return func(yield func(string) bool) {
		for hash := range ns.hybrid {
			if !ns.isPublished(hash) && !yield(hash) {
				return
			}
		}
		for key := range ns.published {
			if !yield(key[:len(key)-len(ns.space.Tags)]) {
				return
			}
		}
	}
}
