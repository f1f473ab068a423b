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
		chunks := group.engineChunks(id, ancestor.ChunkHash)
		isOnGPU := func(address string) bool {
			return slices.ContainsFunc(chunks, func(c routers.EngineChunk) bool { return p.opts.HasOnGPU(address, c) })
		}
		switch {
		case held&routers.CPU != 0 || slices.ContainsFunc(addresses[view], isOnGPU):
			bridge.Tiers = routers.CPU | routers.Disk
		case ancestor.InSharedPool:
			bridge.Tiers = routers.Disk
		}
		return bridge
	}
}

// engineChunks translates a chunk into the terms of the group's engines, once for each name that they may use for its
// model. It returns none for the chunk of a LoRA adapter that the pod map does not name.
func (g *podGroup) engineChunks(id routers.ChunkID, chunkHash string) (chunks []routers.EngineChunk) {
	chunk := routers.EngineChunk{Salt: id.Salt, Hash: chunkHash}
	model, adapter := routers.SplitLoRATag(id.Model)
	if adapter != "" {
		names := g.requestModels(id.Model)
		if len(names) == 0 {
			return nil
		}
		chunk.LoRA = names[0]
	}
	for _, chunk.Model = range g.requestModels(model) {
		chunks = append(chunks, chunk)
	}
	return chunks
}
