package jobs

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// A purge normally probes a silent server by making it prefetch a prompt that it already holds (purge_probe.go). That
// request needs the token IDs from the start of the prompt, which kvctrl may not have, for example if it knows the
// first chunks only from a disk scan. If no prompt on the server can be used, a model's purge makes it load the first
// chunk of another prompt, which causes a report too. This file finds those fallback prompts.

// maxFallbackCandidates limits the search, which could otherwise visit every chunk for every server.
const maxFallbackCandidates = 1 << 22

// probeWithFallbacks probes a server with its fallback prompts. The probe adds a chunk to L1, so it is skipped if the
// server's counters show that the index is complete.
func (p *purger) probeWithFallbacks(t *plan.Task, server directory.Server, fallbacks []plan.Prompt) {
	read := &plan.ReadCounters{Server: server}
	t.Do(read)
	if read.Err != nil || !p.indexHasEveryWrite(server.ID, tenantCount{all: read.Counters.All}) {
		p.streams.probeServer(t, server, fallbacks)
	}
}

// fallbackPrompts returns, by server ID, up to promptsPerProbe fallback prompts for the servers that have no entry in
// held, which is the result of probePrompts.
func (p *purger) fallbackPrompts(servers []directory.Server, held map[string][]plan.Prompt) map[string][]plan.Prompt {
	var lacking []string
	for _, server := range servers {
		if held[server.ID] == nil && p.mayLoadForProbe(server.ID) {
			lacking = append(lacking, server.ID)
		}
	}
	if len(lacking) == 0 {
		return nil
	}
	scope := withoutWindow(p.Directory.Scope(p.timestamp(), 0))
	searches := p.newFallbackSearches(lacking, scope)
	if len(searches) == 0 {
		return nil
	}
	fallbacks := map[string][]plan.Prompt{}
	visited := 0
	ids := slices.Sorted(maps.Keys(searches))
	for id, c := range p.Directory.Chunks().EachCandidate(ids, chunks.MissingInL1, scope) {
		if search := searches[id]; search != nil && !isSuperseded(p.Directory, id, &c.Family) {
			fallbacks[id] = append(fallbacks[id], p.fallbackFor(search, c)...)
			if len(fallbacks[id]) == promptsPerProbe || search.traced == maxProbeChunks {
				delete(searches, id)
			}
		}
		visited++
		if len(searches) == 0 || visited == maxFallbackCandidates {
			break
		}
	}
	return fallbacks
}

// fallbackSearch is the state of the search for one server's fallback prompts.
type fallbackSearch struct {
	// models holds the models in the server's L1 that LMCache can prefetch. A prefetch needs an engine for its model,
	// and the server probably has one for these.
	models map[string]bool
	found  []chunks.Candidate // the first chunks of the prompts so far
	traced int                // the number of chunks that were traced back toward the start of their prompts
}

// newFallbackSearches returns, by server ID, a search for each server that holds a model that can be prefetched.
func (p *purger) newFallbackSearches(servers []string, scope chunks.Scope) map[string]*fallbackSearch {
	searches := map[string]*fallbackSearch{}
	prefetchable := map[string]bool{}
	for id, c := range p.Directory.Chunks().EachCandidate(servers, chunks.PresentInL1, scope) {
		space := c.Family.Namespace()
		if _, seen := prefetchable[space.Model]; !seen {
			prefetchable[space.Model] = p.canPrefetch(space)
		}
		if !prefetchable[space.Model] {
			continue
		}
		if searches[id] == nil {
			searches[id] = &fallbackSearch{models: map[string]bool{}}
		}
		searches[id].models[space.Model] = true
	}
	return searches
}

// fallbackFor returns a prefetch of the first chunk of c's prompt. It returns nil if the token IDs are unknown, the
// server does not serve the model, the purge selects the prompt, or the search has already found that chunk.
func (p *purger) fallbackFor(search *fallbackSearch, c *chunks.Candidate) []plan.Prompt {
	space := c.Family.Namespace()
	if _, hasTokens := p.tokens().Parent(c.Hash); !hasTokens || !search.models[space.Model] || p.spec.Matches(space) {
		return nil
	}
	search.traced++
	hashes, known := p.chain(c.Hash)
	if !known {
		return nil
	}
	first := chunks.Candidate{Family: c.Family, Hash: hashes[0]}
	if slices.Contains(search.found, first) {
		return nil
	}
	search.found = append(search.found, first)
	return p.promptsUpTo(&first)
}
