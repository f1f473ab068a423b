package publish

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/publish/tree"
)

const (
	// gapCheckInterval is the time between two checks of the gaps in the published prefixes.
	gapCheckInterval = 500 * time.Millisecond
	// gapCheckBudget bounds the work on gaps while Publisher.mu is held. It is enough for about 2,000 gaps.
	gapCheckBudget = 20_000
	// maxNewGapRounds is how many budgets one check may spend on new gaps.
	maxNewGapRounds = 50
)

// bridgeGaps publishes the chunks that a server lacks but its engines can get elsewhere, so that routers accept the
// server's chunks that follow them. It also retracts the bridges that are no longer valid or needed.
func (p *Publisher) bridgeGaps() {
	var resolve tree.GapResolver
	recheck := func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		if !p.tree.HasGaps() {
			return false
		}
		resolve = p.gapResolverLocked()
		p.tree.RecheckGaps(resolve, gapCheckBudget)
		p.notifySessionsLocked()
		return true
	}
	bridgeNew := func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		more := p.tree.BridgeNewGaps(resolve, gapCheckBudget)
		p.notifySessionsLocked()
		return more
	}
	more := recheck()
	for round := 0; more && round < maxNewGapRounds; round++ {
		more = bridgeNew()
	}
}

// gapResolverLocked returns the resolver for the current pod groups. It is valid until the next call to applyMap.
func (p *Publisher) gapResolverLocked() tree.GapResolver {
	groups := map[*tree.View]*podGroup{}
	addresses := map[*tree.View][]string{}
	for address, pod := range p.pods {
		for _, group := range []*podGroup{pod.inbound, pod.outbound} {
			if group != nil {
				groups[group.view] = group
				addresses[group.view] = append(addresses[group.view], address)
			}
		}
	}
	return func(view *tree.View, id routers.ChunkID, held routers.Tiers) tree.Bridge {
		group := groups[view]
		ancestor, known := p.opts.Source.Ancestor(id, group.servers)
		if !known {
			return tree.Bridge{}
		}
		bridge := tree.Bridge{Parent: ancestor.Parent, NumTokens: ancestor.NumTokens}
		chunk, isNamed := group.engineChunk(id, ancestor.ChunkHash)
		isOnGPU := func(address string) bool { return isNamed && p.opts.HasOnGPU(address, chunk) }
		switch {
		case held&routers.CPU != 0 || slices.ContainsFunc(addresses[view], isOnGPU):
			bridge.Tiers = routers.CPU | routers.Disk
		case ancestor.InSharedPool:
			bridge.Tiers = routers.Disk
		}
		return bridge
	}
}

// engineChunk translates a chunk into the terms of the group's engines. It returns false for the chunk of a LoRA
// adapter that the pod map does not name.
func (g *podGroup) engineChunk(id routers.ChunkID, chunkHash string) (routers.EngineChunk, bool) {
	model, adapter := routers.SplitLoRATag(id.Model)
	chunk := routers.EngineChunk{Model: g.requestModel(model), Salt: id.Salt, Hash: chunkHash}
	if adapter != "" {
		chunk.LoRA = g.requestModel(id.Model)
	}
	return chunk, adapter == "" || chunk.LoRA != ""
}
