package feed

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// Ancestor implements routers.Source. It returns the parent and the token count of a chunk, and whether a
// shared L2 pool that all of the given servers mount holds the chunk. It returns false if the prefix store does not
// know the chunk or its parent.
func (f *Feed) Ancestor(id routers.ChunkID, servers []string) (routers.Ancestor, bool) {
	width := min(f.hashWidth, len(id.Hash))
	hash, tags := id.Hash[:width], id.Hash[width:] // see namespace.chunkKey
	info, found := f.directory.Prefixes().Lookup([]byte(hash))
	if !found || !info.ParentKnown {
		return routers.Ancestor{}, false
	}
	model, _ := routers.SplitLoRATag(id.Model)
	space := chunks.Namespace{Model: model, Salt: id.Salt, Tags: chunks.Tags(tags)}
	ancestor := routers.Ancestor{
		NumTokens: info.NumTokens, ChunkHash: hash, InSharedPool: f.isInSharedPool(space, []byte(hash), servers),
	}
	if len(info.Parent) > 0 {
		ancestor.Parent = string(info.Parent) + tags
	}
	return ancestor, true
}

// isInSharedPool reports whether a shared L2 pool that all of the given servers mount holds all ranks of at least one
// object group of a chunk. space and hash identify the chunk, and servers holds server IDs.
//
// An object group is the KV data of one kind of model layer, and a rank is one GPU worker's shard of that data.
func (f *Feed) isInSharedPool(space chunks.Namespace, hash []byte, servers []string) bool {
	mounts := f.directory.Members().Mounts
	table := f.directory.Chunks()
	if len(mounts) == 0 {
		return false
	}
	isCommonPool := func(holder chunks.CompleteGroups) bool {
		return holder.Shared && !slices.ContainsFunc(servers, func(id string) bool {
			_, mounted := slices.BinarySearch(mounts[holder.Name], id)
			return !mounted
		})
	}
	var layouts [][]chunks.RankSet
	for _, tags := range f.prompts.Variants(space, nil) {
		if tags.WithoutSuffix() == space.Tags {
			variant := chunks.Namespace{Model: space.Model, Salt: space.Salt, Tags: tags}
			layouts = append(layouts, table.EnginesIn(variant)...)
		}
	}
	for _, parts := range layouts {
		if parts[0].Width != len(hash) {
			continue
		}
		var holders [1][]chunks.CompleteGroups
		table.FindCompleteGroups(parts, hash, holders[:])
		if slices.ContainsFunc(holders[0], isCommonPool) {
			return true
		}
	}
	return false
}
