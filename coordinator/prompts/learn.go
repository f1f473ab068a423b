package prompts

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
)

// Learn offers the prompt that Hash has put into s to the prefix store, which takes from it the token IDs that it lacks
// for cached chunks. It never waits, and costs a few atomic loads while the store has no gaps.
func (f *Finder) Learn(space chunks.Namespace, tokens []uint32, s *Search) {
	store := f.directory.Prefixes()
	if s.Width == 0 || !store.WantsPrompts() {
		return
	}
	store.Offer(prefixstore.Prompt{Tokens: tokens, ChunkSize: s.Size, Hashes: s.Hashes, Cached: f.cachedIn(space)})
}

// cachedIn returns a function that reports whether a server holds a chunk in any of the Variants of a namespace.
func (f *Finder) cachedIn(space chunks.Namespace) func(hash []byte) bool {
	var families []chunks.Family
	return func(hash []byte) bool {
		table := f.directory.Chunks()
		if len(families) == 0 {
			for _, tags := range f.Variants(space, nil) {
				variant := chunks.Namespace{Model: space.Model, Salt: space.Salt, Tags: tags}
				for _, layout := range table.EnginesIn(variant) {
					for _, ranks := range layout {
						families = append(families, ranks.Family)
					}
				}
			}
		}
		return table.Has(families, hash)
	}
}
