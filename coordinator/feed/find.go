package feed

import (
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// searchPool holds *prompts.Search values, so that lookups reuse their buffers for hashes and results.
var searchPool = sync.Pool{New: func() any { return new(prompts.Search) }}

// Knows implements routers.Finder. It reports whether the directory currently has a stored chunk of the model, for any
// tenant and in any tier. The result becomes false again once the model's last chunk is removed.
func (f *Feed) Knows(model string) bool { return f.directory.Chunks().HasModel(model) }

// Find implements routers.Finder. For each registered MP server that can load a prefix of q's prompt, it appends one
// match to into, and returns the extended slice. The lengths are in tokens and cumulative: CPU is the prefix in the
// server's L1, and Disk is the prefix in its L1, its L2 and the shared pools that it mounts together. A server thus
// also matches if only a shared pool holds the chunks. Shared is the longest prefix in one such pool.
//
// Find appends nothing if the directory has no chunk of the model, or if q names a LoRA adapter without a LoRA tag
// although the model has chunks with such a tag.
//
// A server matches only with the world sizes of its attached engines, as far as those are known. A deployment tag (a
// tag that an engine derives from its own settings) matches any value only if q.Tags omits that tag. A LoRA adapter's
// chunks are selected by q.Tags, not by q.LoRA.
func (f *Feed) Find(q *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	return f.FindAndExtend(q, nil, into)
}

// lacksAdapterTag reports whether a query names a LoRA adapter but has no LoRA tag, although the model has chunks with
// such a tag. Such a query must match nothing, because the untagged chunks then belong to the base model only. LMCache
// 0.5.7 has no tags and stores an adapter's chunks under the base model, so with that version the result is always
// false.
func (f *Feed) lacksAdapterTag(q *routers.Query) bool {
	return q.LoRA != "" && q.Tags[routers.TagLoRA] == "" && f.directory.Chunks().HasAdapterChunks(q.Model)
}

// FindAndExtend implements routers.PrefixExtender. It appends the same matches to into as Find does. It also updates
// each element of engines in place, extending the prefix that the engine has cached by the chunks that the engine can
// load from its MP servers.
func (f *Feed) FindAndExtend(q *routers.Query, engines []routers.EnginePrefix,
	into []routers.PrefixMatch) []routers.PrefixMatch {
	tokens := q.Tokens
	if !f.Knows(q.Model) || f.lacksAdapterTag(q) {
		if len(engines) == 0 {
			return into
		}
		tokens = nil // no hashes are needed, but Match must still overrule the engines' connector events
	}
	search := searchPool.Get().(*prompts.Search)
	space := chunks.Namespace{Model: q.Model, Salt: q.Salt, Tags: chunks.NewTags(q.Tags)}
	selector := prompts.Selector{Namespace: space, World: q.WorldSize, Attached: f.directory.Attached()}
	if f.prompts.Find(tokens, selector, engines, search) != nil {
		return into
	}
	for i := range search.Servers {
		if server := &search.Servers[i]; server.Registered && server.Usable > 0 {
			into = append(into, routers.PrefixMatch{
				Server:   server.ID,
				CPU:      server.L1 * search.Size,
				Disk:     server.Usable * search.Size,
				Shared:   server.Shared * search.Size,
				MayLeave: f.directory.SuspectOrDraining(server.ID),
			})
		}
	}
	if search.Small() {
		searchPool.Put(search)
	}
	return into
}
