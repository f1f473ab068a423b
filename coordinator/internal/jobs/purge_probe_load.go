package jobs

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// Old files have no token IDs, so a server whose chunks all continue such prompts cannot be probed with its own. It
// loads the first chunk of another prompt instead.

// maxLoadCandidates limits the search for such prompts, which would otherwise visit every chunk for every server.
const maxLoadCandidates = 1 << 22

// probeByLoading probes a server with prompts that it lacks, unless its counters make a report unnecessary.
func (p *purger) probeByLoading(t *plan.Task, server directory.Server, loads []plan.Prompt) {
	read := &plan.ReadCounters{Server: server}
	t.Do(read)
	if read.Err != nil || !p.indexHasEveryWrite(server.ID, tenantCount{all: read.Counters.All}) {
		p.streams.probeServer(t, server, loads)
	}
}

// probeLoads returns, for the servers that have no prompts, the first chunks of a few that they may be able to load.
func (p *purger) probeLoads(servers []directory.Server, prompts map[string][]plan.Prompt) map[string][]plan.Prompt {
	var lacking []string
	for _, server := range servers {
		if prompts[server.ID] == nil && p.mayLoadForProbe(server.ID) {
			lacking = append(lacking, server.ID)
		}
	}
	if len(lacking) == 0 {
		return nil
	}
	scope := withoutWindow(p.Directory.Scope(p.timestamp(), 0))
	searches := p.newLoadSearches(lacking, scope)
	if len(searches) == 0 {
		return nil
	}
	loads, visited := map[string][]plan.Prompt{}, 0
	ids := slices.Sorted(maps.Keys(searches))
	for id, c := range p.Directory.Chunks().EachCandidate(ids, chunks.MissingInL1, scope) {
		if search := searches[id]; search != nil {
			loads[id] = append(loads[id], p.tryLoad(search, c)...)
			if len(loads[id]) == promptsPerProbe || search.tried == maxProbeChunks {
				delete(searches, id)
			}
		}
		visited++
		if len(searches) == 0 || visited == maxLoadCandidates {
			break
		}
	}
	return loads
}

// loadSearch is the state of the search for one server.
type loadSearch struct {
	models map[string]bool    // those in its L1 that can be prefetched, for which it probably has an engine
	heads  []chunks.Candidate // the first chunks that were found
	tried  int                // the number of chunks whose prompts were traced back
}

// newLoadSearches returns, by server ID, a search for each server that holds a model that can be prefetched.
func (p *purger) newLoadSearches(servers []string, scope chunks.Scope) map[string]*loadSearch {
	searches, prefetchable := map[string]*loadSearch{}, map[string]bool{}
	for id, c := range p.Directory.Chunks().EachCandidate(servers, chunks.PresentInL1, scope) {
		space := c.Family.Space()
		if _, seen := prefetchable[space.Model]; !seen {
			prefetchable[space.Model] = p.canPrefetch(space)
		}
		if !prefetchable[space.Model] {
			continue
		}
		if searches[id] == nil {
			searches[id] = &loadSearch{models: map[string]bool{}}
		}
		searches[id].models[space.Model] = true
	}
	return searches
}

// tryLoad returns a prefetch of the first chunk of c's prompt, or nil if that is of no use or was found before.
func (p *purger) tryLoad(search *loadSearch, c *chunks.Candidate) []plan.Prompt {
	space := c.Family.Space()
	if _, hasTokens := p.tokens().Parent(c.Hash); !hasTokens || !search.models[space.Model] || p.spec.Matches(space) {
		return nil
	}
	search.tried++
	hashes, known := p.chain(c.Hash)
	if !known {
		return nil
	}
	head := chunks.Candidate{Family: c.Family, Hash: hashes[0]}
	if slices.Contains(search.heads, head) {
		return nil
	}
	search.heads = append(search.heads, head)
	return p.promptsUpTo(&head)
}
