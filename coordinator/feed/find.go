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

// Find implements routers.Finder. It reports only registered servers. The query does not identify an engine,
// so a prefix of any world size matches. A LoRA adapter's chunks are selected by q.Tags, not by q.LoRA.
func (f *Feed) Find(q *routers.Question, into []routers.Reach) []routers.Reach {
	if !f.Knows(q.Model) {
		return into
	}
	search := searchPool.Get().(*prompts.Search)
	space := chunks.Space{Model: q.Model, Salt: q.Salt, Tags: chunks.NewTags(q.Tags)}
	if f.prompts.Find(space, 0, q.Tokens, search) == nil {
		into = f.appendMatches(into, search.Found, search.Size)
	}
	if search.Small() {
		searchPool.Put(search)
	}
	return into
}

// appendMatches appends one match per server. A prefix in a shared pool counts for each server that mounts the pool.
func (f *Feed) appendMatches(matches []routers.Reach, prefixes []chunks.Prefix, chunkSize int) []routers.Reach {
	if len(prefixes) == 0 {
		return matches
	}
	indexOf := map[string]int{} // server ID -> index in matches
	add := func(server string, cpu, disk, shared int) {
		i, found := indexOf[server]
		if !found {
			i = len(matches)
			indexOf[server] = i
			matches = append(matches,
				routers.Reach{Holder: routers.Holder{Server: server}, Quiet: f.directory.Quiet(server)})
		}
		m := &matches[i]
		m.CPU, m.Disk, m.Shared = max(m.CPU, cpu), max(m.Disk, disk), max(m.Shared, shared)
	}
	for _, p := range prefixes {
		numTokens := p.Chunks * chunkSize
		if p.Instance == "" {
			for _, server := range f.directory.Members().Mounts[p.Backend] {
				add(server, 0, numTokens, numTokens)
			}
		} else if _, registered := f.directory.Server(p.Instance); registered {
			add(p.Instance, p.L1*chunkSize, numTokens, 0)
		}
	}
	return matches
}
