package jobs

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// probeSilentServers makes the servers report that have been silent since their sample. Their key counts can agree with
// the index although a backlog holds matching stores, if it has as many deletes.
func (p *purger) probeSilentServers(t *plan.Task, servers []directory.Server, statuses map[string]plan.Status) error {
	silent := slices.DeleteFunc(slices.Clone(servers), func(s directory.Server) bool {
		stream, status := p.streams.judge(s.ID), statuses[s.ID]
		_, isSilent := stream.Surplus()
		return !isSilent || stream.Covers(p.began) || p.hasGap(s.ID) || status.ResidentKeys == 0 || status.BufferOnly
	})
	prompts := p.probePrompts(silent)
	silent = slices.DeleteFunc(silent, func(s directory.Server) bool { return prompts[s.ID] == nil })
	plan.ForEach(t, silent, maxConcurrentServers, func(t *plan.Task, server directory.Server) {
		if p.streams.probeServer(t, server, prompts[server.ID]) == probeFoundNothing {
			p.lostDeletes[server.ID] = true
		}
	})
	return p.streams.awaitProbeReports(t, silent)
}

// probePrompts returns, by server ID, a prompt of one chunk that the index lists in the server's L1. A prompt that the
// purge selects is of no use, because the server would load it from elsewhere if it has just deleted it.
func (p *purger) probePrompts(servers []directory.Server) map[string][]plan.Prompt {
	prompts, lacking := map[string][]plan.Prompt{}, map[string]bool{}
	for _, server := range servers {
		lacking[server.ID] = true
	}
	if len(lacking) == 0 {
		return prompts
	}
	table, scope := p.Directory.Chunks(), withoutWindow(p.Directory.Scope(p.timestamp(), 0))
	for id, c := range table.EachCandidate(slices.Sorted(maps.Keys(lacking)), chunks.PresentInL1, scope) {
		if !lacking[id] || p.spec.Matches(c.Family.Space()) {
			continue
		}
		if prompt, usable := p.promptOfFirstChunk(id, c); usable {
			prompts[id] = []plan.Prompt{prompt}
			if delete(lacking, id); len(lacking) == 0 {
				break
			}
		}
	}
	return prompts
}

// promptOfFirstChunk returns a prefetch that finds a chunk in a server's L1. usable is false unless the chunk begins a
// prompt, the server has all of its ranks, and its model has only one object group, as LMCache's prefetch requires.
func (env *Env) promptOfFirstChunk(server string, c *chunks.Candidate) (prompt plan.Prompt, usable bool) {
	if parent, known := env.tokens().Parent(c.Hash); !known || parent != "" || IsPartial(env.Directory, c.Hash) {
		return prompt, false
	}
	table, space, worldSize := env.Directory.Chunks(), c.Family.Space(), worldSizeOf(c.Family.Ranks)
	for _, part := range slices.Concat(table.EnginesIn(space)...) {
		incomplete := table.RanksAt(server, chunks.L1, part.Family, []byte(c.Hash))&part.All != part.All
		if part.Group != 0 || worldSizeOf(part.Ranks) == worldSize && incomplete {
			return prompt, false
		}
	}
	prompt = plan.Prompt{Model: space.Model, WorldSize: int64(worldSize), Salt: space.Salt, Tags: space.Tags}
	prompt.Tokens, usable = env.tokenIDs([]string{c.Hash})
	return prompt, usable
}
