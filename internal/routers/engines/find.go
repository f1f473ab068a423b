package engines

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers"
)

var _ routers.EngineIndex = (*Engines)(nil)

// FindEngines implements routers.EngineIndex. It appends the cached prefix of each rank of each engine, including empty
// prefixes.
func (e *Engines) FindEngines(q *routers.Query, into []routers.EnginePrefix) []routers.EnginePrefix {
	e.matchAllPods(q, func(p *pod, l *lookup) {
		for i := range p.streams {
			into = append(into, e.index.rankPrefix(p, i, q, l))
		}
	})
	return into
}

// Find implements routers.Finder. For each pod that may run q.Model, it appends the longest prefix that any of the
// pod's ranks holds in each tier.
func (e *Engines) Find(q *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	e.matchAllPods(q, func(p *pod, l *lookup) {
		if !p.mayRunModel(q.Model) {
			return
		}
		best := routers.PrefixMatch{Server: p.Server, Pod: p.address}
		for i := range p.streams {
			prefix := e.index.rankPrefix(p, i, q, l)
			usable := prefix.UsablePrefix()
			best.GPU = max(best.GPU, usable.GPU)
			best.CPU = max(best.CPU, usable.CPU)
			best.Disk = max(best.Disk, usable.Disk)
		}
		if best.Disk > 0 {
			into = append(into, best)
		}
	})
	return into
}

// matchAllPods matches a prompt against the index once, and then calls visit with each pod and the lookup's result. It
// holds the index's read lock throughout. visit must not retain the lookup.
func (e *Engines) matchAllPods(q *routers.Query, visit func(*pod, *lookup)) {
	idx := e.index
	idx.mu.RLock()
	defer idx.mu.RUnlock()
	if len(e.pods) == 0 {
		return
	}
	l := lookupPool.Get().(*lookup)
	defer lookupPool.Put(l)
	idx.matchPrompt(q, l)
	idx.matchConnectorChunks(q, l)
	for _, p := range e.pods {
		visit(p, l)
	}
}

// rankPrefix extracts the prefix of the rank p.streams[streamIndex] from a finished lookup for q.
func (idx *index) rankPrefix(p *pod, streamIndex int, q *routers.Query, l *lookup) routers.EnginePrefix {
	id := p.streams[streamIndex].cache.id
	return routers.EnginePrefix{
		Pod:       p.address,
		Model:     p.model,
		Server:    p.Server,
		Rank:      p.firstRank + streamIndex,
		NumRanks:  len(p.streams),
		GPU:       l.prefixes[id][tierGPU],
		CPU:       l.prefixes[id][tierCPU],
		Disk:      l.prefixes[id][tierDisk],
		Connector: l.connectorPrefixes[id],
		// The connector's chunks can be attributed only while the default tenant is the only one.
		TrustConnector: l.connectorPrefixes[id] > 0 && !idx.hasTenants && q.Salt == "" && q.LoRA == "",
	}
}

// HasOnGPU reports whether any rank of a pod has the end of an LMCache chunk in GPU memory. vLLM evicts a prompt from
// its end, so the rank then has the chunk's whole prefix. The result is always false without Options.Tokens.
func (e *Engines) HasOnGPU(pod string, chunk routers.EngineChunk) bool {
	idx := e.index
	idx.mu.RLock()
	defer idx.mu.RUnlock()
	p := e.pods[pod]
	if p == nil || !p.mayRunModel(chunk.Model) {
		return false
	}
	key := chunkKey{scope: idx.promptStart(chunk.LoRA, chunk.Salt).scope, hash: chunk.Hash}
	return slices.ContainsFunc(p.streams, func(s *stream) bool {
		_, found := s.cache.gpuChunks[key]
		return found
	})
}
