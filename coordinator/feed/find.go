package feed

import (
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/routers"
)

var searchPool = sync.Pool{New: func() any { return new(prompts.Search) }}

// Knows implements routers.Finder.
func (f *Feed) Knows(model string) bool { return f.directory.Chunks().HasModel(model) }

// Find implements routers.Finder. It reports only registered servers. The query does not identify an engine, so a
// prefix of any world size and any variant matches. A LoRA adapter's chunks are selected by q.Tags, not by q.LoRA.
func (f *Feed) Find(q *routers.Question, into []routers.Reach) []routers.Reach {
	return f.FindAndExtend(q, nil, into)
}

// lacksAdapterTag reports whether a query names a LoRA adapter without the tag that selects the adapter's chunks.
// LMCache 0.5.7 has no tags, and stores the chunks of an adapter under the base model. Once a chunk of the model has
// an adapter tag, the fleet runs a later version, and the chunks without that tag belong to the base model only.
func (f *Feed) lacksAdapterTag(q *routers.Question) bool {
	return q.LoRA != "" && q.Tags[routers.TagLoRA] == "" && f.directory.Chunks().HasAdapterChunks(q.Model)
}

// FindAndExtend implements routers.PrefixExtender.
func (f *Feed) FindAndExtend(q *routers.Question, engines []routers.EnginePrefix,
	into []routers.Reach) []routers.Reach {
	tokens := q.Tokens
	if !f.Knows(q.Model) || f.lacksAdapterTag(q) {
		if len(engines) == 0 {
			return into
		}
		tokens = nil // no hashes are needed, but Match must still overrule the engines' connector events
	}
	search := searchPool.Get().(*prompts.Search)
	if f.prompts.Hash(tokens, search) != nil {
		return into
	}
	space := chunks.Space{Model: q.Model, Salt: q.Salt, Tags: chunks.NewTags(q.Tags)}
	f.prompts.Match(prompts.Selector{Space: space}, engines, search)
	for i := range search.Servers {
		if server := &search.Servers[i]; server.Registered && server.Usable > 0 {
			into = append(into, routers.Reach{
				Holder: routers.Holder{Server: server.ID},
				CPU:    server.L1 * search.Size,
				Disk:   server.Usable * search.Size,
				Shared: server.Shared * search.Size,
				Quiet:  f.directory.SuspectOrDraining(server.ID),
			})
		}
	}
	if search.Small() {
		searchPool.Put(search)
	}
	return into
}
