package jobs

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// probeSilentServers makes the servers report that have been silent since their sample. Their key counts can agree with
// the index although a backlog holds matching stores, if it has as many deletes.
func (p *purger) probeSilentServers(t *plan.Task, servers []directory.Server, statuses map[string]plan.Status) error {
	since := p.began
	if p.spec.Model != "" {
		since = p.lastDeleteAt
	}
	silent := slices.DeleteFunc(slices.Clone(servers), func(s directory.Server) bool {
		stream := p.streams.judge(s.ID)
		status := statuses[s.ID]
		_, isSilent := stream.Surplus()
		return !isSilent || stream.Covers(since) || p.hasGap(s.ID) || status.ResidentKeys == 0 || status.BufferOnly
	})
	prompts := p.probePrompts(silent)
	fallbacks := p.fallbackPrompts(silent, prompts)
	silent = slices.DeleteFunc(silent, func(s directory.Server) bool {
		return prompts[s.ID] == nil && fallbacks[s.ID] == nil
	})
	plan.ForEach(t, silent, maxConcurrentServers, func(t *plan.Task, server directory.Server) {
		if prompts[server.ID] == nil {
			p.probeWithFallbacks(t, server, fallbacks[server.ID])
		} else if p.streams.probeServer(t, server, prompts[server.ID]) == probeFoundNothing {
			p.lostDeletes[server.ID] = true
		}
	})
	return p.streams.awaitProbeReports(t, silent)
}

// mayLoadForProbe reports whether a probe may add chunks to a server's L1. Only a model's purge depends on the report.
func (p *purger) mayLoadForProbe(server string) bool {
	return p.spec.Model != "" && !p.Directory.Draining(server)
}

// probePrompts returns, by server ID, prompts of which the index lists a chunk in the server's L1. A prompt that the
// purge selects is of no use, because the server would load it from elsewhere if it has just deleted it.
//
// The first chunk of a prompt is best, because its prefetch transfers nothing. A server that reads its system prompts
// from peers has none, and then needs a later chunk.
func (p *purger) probePrompts(servers []directory.Server) map[string][]plan.Prompt {
	prompts := map[string][]plan.Prompt{}
	lacking := map[string]bool{}
	laterChunks := map[string]int{} // how many may still be tried
	for _, server := range servers {
		lacking[server.ID] = true
		if p.mayLoadForProbe(server.ID) {
			laterChunks[server.ID] = maxProbeChunks
		}
	}
	if len(lacking) == 0 {
		return prompts
	}
	table := p.Directory.Chunks()
	scope := withoutWindow(p.Directory.Scope(p.timestamp(), 0))
	for id, c := range table.EachCandidate(slices.Sorted(maps.Keys(lacking)), chunks.PresentInL1, scope) {
		if !lacking[id] || p.spec.Matches(c.Family.Namespace()) {
			continue
		}
		switch parent, known := p.tokens().Parent(c.Hash); {
		case known && parent == "":
			if found := p.heldPromptsUpTo(id, c); found != nil {
				prompts[id] = found
				delete(lacking, id)
			}
		case prompts[id] == nil && laterChunks[id] > 0:
			laterChunks[id]--
			prompts[id] = p.heldPromptsUpTo(id, c)
		}
		if len(lacking) == 0 {
			break
		}
	}
	return prompts
}

// heldPromptsUpTo is like promptsUpTo, but returns nil unless the server has all ranks of c in L1, and can use them.
func (env *Env) heldPromptsUpTo(server string, c *chunks.Candidate) []plan.Prompt {
	if isSuperseded(env.Directory, server, &c.Family) {
		return nil
	}
	table := env.Directory.Chunks()
	for _, part := range slices.Concat(table.EnginesIn(c.Family.Namespace())...) {
		incomplete := table.RanksAt(server, chunks.L1, part.Family, []byte(c.Hash))&part.All != part.All
		if worldSizeOf(part.Ranks) == worldSizeOf(c.Family.Ranks) && incomplete {
			return nil
		}
	}
	return env.promptsUpTo(c)
}

// promptsUpTo returns a prefetch of the first chunk of c's prompt, followed by one that extends to c if that is a later
// chunk. It returns nil unless the token IDs are known and LMCache can prefetch the model.
func (env *Env) promptsUpTo(c *chunks.Candidate) []plan.Prompt {
	space := c.Family.Namespace()
	worldSize := worldSizeOf(c.Family.Ranks)
	if !env.canPrefetch(space) {
		return nil
	}
	hashes, known := env.chain(c.Hash)
	if !known || IsPartial(env.Directory, c.Hash) {
		return nil
	}
	whole := plan.Prompt{Model: space.Model, WorldSize: int64(worldSize), Salt: space.Salt, Tags: space.Tags}
	whole.Tokens, known = env.tokenIDs(hashes)
	if !known {
		return nil
	}
	if len(hashes) == 1 {
		return []plan.Prompt{whole}
	}
	head := whole
	head.Tokens = whole.Tokens[:len(whole.Tokens)/len(hashes)]
	return []plan.Prompt{head, whole}
}

// canPrefetch reports whether a model has only one object group, as LMCache's prefetch requires.
func (env *Env) canPrefetch(space chunks.Namespace) bool {
	for _, part := range slices.Concat(env.Directory.Chunks().EnginesIn(space)...) {
		if part.Group != 0 {
			return false
		}
	}
	return true
}
