package api

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// This file has the parts of a diagnosis that concern the engines' own caches.

// engineRank identifies one data-parallel rank of an engine.
type engineRank struct {
	address string
	rank    int
}

// matchPrompt matches the prompt against the chunks with exactly the given namespace and world size, and leaves the
// results in d.Search. If isRequested is true, it also searches the engines' own caches and updates d.engines.
func (d *diagnoser) matchPrompt(space chunks.Namespace, worldSize int, isRequested bool) {
	var engines []routers.EnginePrefix
	if isRequested {
		engines = d.server.findEngines(space, d.request.Tokens, nil)
		d.hasEngines = d.hasEngines || len(engines) > 0
	}
	d.server.prompts.Match(prompts.Selector{Namespace: space, World: worldSize, ExactTags: true}, engines, &d.Search)
	for i := range engines {
		e := &engines[i]
		if !d.inScope(e.Pod) && !d.inScope(e.Server) && !slices.ContainsFunc(e.OtherServers, d.inScope) {
			continue
		}
		key := engineRank{address: e.Pod, rank: e.Rank}
		match := newEngineMatch(e)
		if best := d.engines[key]; cmp.Or(match.Tokens-best.Tokens, match.CPU-best.CPU) > 0 {
			d.engines[key] = match
		}
	}
}

// engineMatches returns the engines that have a usable prefix, longest first.
func (d *diagnoser) engineMatches() []EngineMatch {
	return slices.SortedFunc(maps.Values(d.engines), func(a, b EngineMatch) int {
		return cmp.Or(b.Tokens-a.Tokens, b.GPU-a.GPU, cmp.Compare(a.Address, b.Address), a.Rank-b.Rank)
	})
}

// explainHeldByEngine adds a reason if an engine's own caches hold a longer prefix than the MP servers in scope. It
// returns true if that reason completes the diagnosis, and false if an MP server's prefix remains to be explained.
func (d *diagnoser) explainHeldByEngine() bool {
	engines := d.engineMatches()
	if len(engines) == 0 {
		return false
	}
	best := engines[0]
	served := 0 // the longest prefix, in tokens, that an MP server or a shared pool can supply
	for _, holder := range d.allHolders {
		isRelevant := d.inScope(holder.Instance) || holder.Instance == best.Instance || holder.Instance == ""
		if holder.isRequested && holder.registered && isRelevant {
			served = max(served, holder.Tokens)
		}
	}
	// LMCache never stores the last, partial chunk, so a difference of less than a chunk needs no explanation.
	if served > 0 && best.Tokens < served+d.Size {
		if d.instance == best.Address {
			d.instance = best.Instance
		}
		return false
	}
	name := best.Address
	if best.Rank != 0 {
		name = fmt.Sprintf("%s (rank %d)", name, best.Rank)
	}
	d.Add("held_by_engine", "Route the prompt to this engine. Other engines cannot load the part that no MP server "+
		"holds, and that part is lost when the engine evicts it.",
		"engine %s can reuse the first %d of %d tokens, and has %d of them in GPU memory",
		name, best.Tokens, len(d.request.Tokens), best.GPU)
	return served == 0 || d.instance == best.Address
}

// explainNotInEngines adds the reason for a miss in a fleet that has engines but no MP servers.
func (d *diagnoser) explainNotInEngines() {
	d.Add("not_stored", "If an engine has served this prompt, compare its token IDs, model and cache_salt with these. "+
		"Without a replay endpoint in --vllm-events, this replica knows only the blocks stored since it started.",
		"no engine has reported the first block of the prompt: it was never computed, or has been evicted")
}

// holeAdvice returns the advice for a prompt whose first chunks are missing from the MP servers while later chunks are
// cached.
func (d *diagnoser) holeAdvice() string {
	const cause = "The first chunks were evicted before the rest, or their store events were lost. "
	if d.hasEngines {
		return cause + "No engine has them in GPU memory either, so the next request computes and stores them again."
	}
	return cause + "An engine that still has them in GPU memory can load the rest, but does not store them again. " +
		"Lookups count such a prefix only with --vllm-events."
}
