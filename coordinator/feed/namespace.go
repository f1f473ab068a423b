package feed

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/routers"
)

// namespace records what a subscription has published for the chunks of one model, tenant (cache salt) and set of tags.
type namespace struct {
	// space is the model, cache salt and tags that the chunks share.
	space chunks.Space
	// model is the name under which routers know the model or its LoRA adapter.
	model string

	// layouts has one element for each kind of engine that uses the model, listing the ranks and object groups that
	// make up a complete chunk. Kinds of engine differ in their world size or hash width.
	layouts [][]chunks.RankSet
	// generation is the subscription.generation at which layouts was read.
	generation int

	// scope is the namespace's scope in subscription.published, and numPublished the number of its chunks there.
	scope        uint32
	numPublished int
	// hybrid tracks which chunks are usable if an engine stores several object groups per chunk. Otherwise it is nil.
	hybrid hybridIndex
}

// newNamespace returns a namespace in which nothing is published.
func newNamespace(space chunks.Space, scope uint32) *namespace {
	model := routers.JoinLoRATag(space.Model, space.Tags.Map()[routers.TagLoRA])
	return &namespace{space: space, model: model, scope: scope}
}

// hasPublishableTags reports whether chunks with these tags may be published to routers: every tag must be the LoRA tag
// or a deployment tag, which an engine derives from its own settings. Routers distinguish only models, LoRA adapters
// and tenants, so a chunk with a tag that a client chose would be offered to all clients.
func hasPublishableTags(tags chunks.Tags) bool {
	for name := range tags.All() {
		if name != routers.TagLoRA && !chunks.IsDeploymentTag(name) {
			return false
		}
	}
	return true
}

// refreshLayouts reads the namespace's engine layouts from the table, unless they were already read at the given
// subscription.generation. It creates the hybrid index if any layout has several object groups, and drops the index
// otherwise.
func (ns *namespace) refreshLayouts(table *chunks.Table, generation int) {
	if ns.generation == generation {
		return
	}
	ns.layouts = table.EnginesIn(ns.space)
	ns.generation = generation
	isHybrid := slices.ContainsFunc(ns.layouts, func(parts []chunks.RankSet) bool {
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

// isEmpty reports whether the namespace has no published chunks and no hybrid state, so that it can be deleted.
func (ns *namespace) isEmpty() bool { return ns.numPublished == 0 && len(ns.hybrid) == 0 }
