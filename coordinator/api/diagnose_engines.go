package api

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/routers"
)

// This file has the parts of a diagnosis that concern the engines' own caches.

// engineRank identifies one data-parallel rank of an engine.
type engineRank struct {
	address string
	rank    int
}

// match matches the prompt for the chunks with exactly these tags. If isRequested is true, the engines take part,
// and x.engines keeps their longest prefixes.
func (x *explainer) match(space chunks.Space, world int, isRequested bool) {
	var engines []routers.EnginePrefix
	if isRequested {
		engines = x.s.findEngines(space, x.q.Tokens, nil)
		x.hasEngines = x.hasEngines || len(engines) > 0
	}
	x.s.prompts.Match(prompts.Selector{Space: space, World: world, ExactTags: true}, engines, &x.Search)
	for i := range engines {
		e := &engines[i]
		if !x.about(e.Pod) && !x.about(e.Server) && !slices.ContainsFunc(e.OtherServers, x.about) {
			continue
		}
		key, match := engineRank{address: e.Pod, rank: e.Rank}, newEngineMatch(e)
		if best := x.engines[key]; cmp.Or(match.Tokens-best.Tokens, match.CPU-best.CPU) > 0 {
			x.engines[key] = match
		}
	}
}

// engineMatches returns the engines that have a usable prefix, longest first.
func (x *explainer) engineMatches() []EngineMatch {
	return slices.SortedFunc(maps.Values(x.engines), func(a, b EngineMatch) int {
		return cmp.Or(b.Tokens-a.Tokens, b.GPU-a.GPU, cmp.Compare(a.Address, b.Address), a.Rank-b.Rank)
	})
}

// heldByEngine adds a reason if an engine has a prefix in its own caches that no MP server in question can serve. It
// returns false if a server holds a prefix too, because the diagnosis then goes on to explain that prefix.
func (x *explainer) heldByEngine() bool {
	engines := x.engineMatches()
	if len(engines) == 0 {
		return false
	}
	best, served := engines[0], 0
	for _, h := range x.found {
		if h.isRequested && h.registered && (x.about(h.Instance) || h.Instance == best.Instance || h.Instance == "") {
			served = max(served, h.Tokens)
		}
	}
	// LMCache never stores the last, partial chunk, so a difference of less than a chunk needs no explanation.
	if served > 0 && best.Tokens < served+x.Size {
		if x.instance == best.Address {
			x.instance = best.Instance
		}
		return false
	}
	name := best.Address
	if best.Rank != 0 {
		name = fmt.Sprintf("%s (rank %d)", name, best.Rank)
	}
	x.Add("held_by_engine", "Route the prompt to this engine. Other engines cannot load the part that no MP server "+
		"holds, and that part is lost when the engine evicts it.",
		"engine %s can reuse the first %d of %d tokens, and has %d of them in GPU memory",
		name, best.Tokens, len(x.q.Tokens), best.GPU)
	return served == 0 || x.instance == best.Address
}

// notInEngines explains a miss in a fleet of engines without MP servers.
func (x *explainer) notInEngines() {
	x.Add("not_stored", "If an engine has served this prompt, compare its token IDs, model and cache_salt with these. "+
		"Without a replay endpoint in --vllm-events, this replica knows only the blocks stored since it started.",
		"no engine has reported the first block of the prompt: it was never computed, or has been evicted")
}

// holeAdvice is the advice for a prompt whose first chunks are missing from the MP servers.
func (x *explainer) holeAdvice() string {
	const cause = "The first chunks were evicted before the rest, or their store events were lost. "
	if x.hasEngines {
		return cause + "No engine has them in GPU memory either, so the next request computes and stores them again."
	}
	return cause + "An engine that still has them in GPU memory can load the rest, but does not store them again. " +
		"Lookups count such a prefix only with --vllm-events."
}
