package feed

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// namespace records what a subscription has published for the chunks of one model, tenant (cache salt) and set of tags.
//
// It covers all suffixes of the model. Routers know a chunk by its tokens alone, so if each suffix were published
// separately, the eviction of a chunk with old weights would make them forget the one with the new.
type namespace struct {
	// space is the model, cache salt and tags that the chunks share. The tags have no suffix.
	space chunks.Namespace
	// model is the name under which routers know the model or its LoRA adapter.
	model string

	// layouts has one element for each kind of engine that uses the model, listing the ranks and object groups that
	// make up a complete chunk. Kinds of engine differ in their suffix, world size or hash width.
	layouts [][]chunks.RankSet
	// suffixes holds the suffixes that addSuffix has seen since layouts was read.
	suffixes map[string]bool
	// generation is the subscription.generation at which layouts was read.
	generation int

	// scope is the namespace's scope in subscription.published, and numPublished the number of its chunks there.
	scope        uint32
	numPublished int
	// hybrid tracks which chunks are usable if an engine stores several object groups per chunk. Otherwise it is nil.
	hybrid hybridIndex
}

// newNamespace returns a namespace in which nothing is published.
func newNamespace(space chunks.Namespace, scope uint32) *namespace {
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
// subscription.generation.
func (ns *namespace) refreshLayouts(table *chunks.Table, engines *attached.Table, generation int) {
	if ns.generation == generation {
		return
	}
	ns.generation = generation
	ns.layouts = nil
	ns.suffixes = map[string]bool{}
	if table.HasNamespace(ns.space) {
		ns.addSuffix(table, engines, "")
	}
	for _, suffix := range table.Suffixes(ns.space) {
		ns.addSuffix(table, engines, suffix)
	}
	if !slices.ContainsFunc(ns.layouts, isHybrid) {
		ns.hybrid = nil
	}
}

// addSuffix appends the layouts of a suffix, unless it has been added or no engine runs it any more. It creates the
// hybrid index if a layout needs it.
func (ns *namespace) addSuffix(table *chunks.Table, engines *attached.Table, suffix string) {
	if ns.suffixes[suffix] {
		return
	}
	ns.suffixes[suffix] = true
	if engines.IsObsolete(ns.space.Model, suffix) {
		return
	}
	variant := ns.space
	variant.Tags = variant.Tags.WithSuffix(suffix)
	ns.layouts = append(ns.layouts, table.EnginesIn(variant)...)
	if ns.hybrid == nil && slices.ContainsFunc(ns.layouts, isHybrid) {
		ns.hybrid = hybridIndex{}
	}
}

// isHybrid reports whether an engine layout has several object groups.
func isHybrid(parts []chunks.RankSet) bool { return parts[0].Group != parts[len(parts)-1].Group }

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
