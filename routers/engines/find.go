package engines

import (
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/routers"
)

// scratch holds the buffers for one query. A pool reuses them between queries.
type scratch struct {
	spots []uint64 // hash of the prompt after each token
	reach [][tiers]int
	// connector is, for each cache, the end of the connector's chunks that continue the GPU prefix, or 0.
	connector []int
}

// spotAt returns the position after the first end tokens of a prompt, and hashes the tokens that s has not seen yet.
func (s *scratch) spotAt(tokens []uint32, end int, scope uint64) spot {
	if hashed := len(s.spots) - 1; hashed < end {
		prompt, spots := s.spots[hashed], s.spots
		for _, t := range tokens[hashed:end] {
			prompt = mix(prompt, t)
			spots = append(spots, prompt)
		}
		s.spots = spots
	}
	return spot{prompt: s.spots[end], scope: scope, end: end}
}

var scratches = sync.Pool{New: func() any { return new(scratch) }}

// find returns how far each cache has a prompt from its beginning: in each tier, together with
// those above it.
//
// The blocks of all sizes are looked up in the order in which they begin. So a block continues
// what a cache has if it begins within that, whatever the size of the blocks before it.
func (x *index) find(q *routers.Question, s *scratch) {
	s.reach = append(s.reach[:0], make([][tiers]int, len(x.caches))...)
	start := x.begin(q.LoRA, q.Salt)
	s.spots = append(s.spots[:0], start.prompt)
	var next [maxSizes]int // where the next block of each size begins
	for furthest := 0; ; {
		first := -1
		for i, size := range x.sizes {
			if next[i]+size.tokens <= len(q.Tokens) && (first < 0 || next[i] < next[first]) {
				first = i
			}
		}
		if first < 0 || next[first] > furthest {
			break
		}
		size, begin := x.sizes[first].tokens, next[first]
		end := begin + size
		next[first] = end
		b := x.blocks[s.spotAt(q.Tokens, end, start.scope).block(size)]
		if b == nil {
			continue
		}
		for i := range b.copies {
			c := &b.copies[i]
			switch reach := &s.reach[c.cache]; {
			case c.tier == gpu && begin <= reach[gpu]:
				// Most copies take this path. The slower tiers are raised to the GPU prefix after the loop.
				reach[gpu] = max(reach[gpu], end)
				furthest = max(furthest, end)
			case c.tier == remote:
				x.share(x.caches[c.cache].pod.model, begin, end, s.reach)
				furthest = max(furthest, end)
			default:
				for t := c.tier; t < tiers; t++ {
					if begin <= max(reach[t], reach[gpu]) {
						reach[t] = max(reach[t], end)
						furthest = max(furthest, end)
					}
				}
			}
		}
	}
	for i := range s.reach {
		reach := &s.reach[i]
		reach[cpu] = max(reach[cpu], reach[gpu])
		reach[disk] = max(reach[disk], reach[gpu])
	}
}

// share extends the disk prefix of all engines of a model by a block in storage that all of them can read.
func (x *index) share(model string, begin, end int, reach [][tiers]int) {
	for i, c := range x.caches {
		if c != nil && c.pod.model == model && begin <= max(reach[i][disk], reach[i][gpu]) {
			reach[i][disk] = max(reach[i][disk], end)
		}
	}
}

// findConnector fills s.connector. It must follow find.
func (x *index) findConnector(q *routers.Question, s *scratch) {
	s.connector = append(s.connector[:0], make([]int, len(x.caches))...)
	size, furthest := x.connectorSize, 0
	if size == 0 {
		return
	}
	for i := range s.reach {
		furthest = max(furthest, s.reach[i][gpu])
	}
	for begin := 0; begin <= furthest && begin+size <= len(q.Tokens); begin += size {
		end := begin + size
		b := x.blocks[s.spotAt(q.Tokens, end, unknownScope).block(size)]
		if b == nil {
			continue
		}
		for _, c := range b.copies {
			if c.tier == connector && begin <= max(s.connector[c.cache], s.reach[c.cache][gpu]) {
				s.connector[c.cache] = end
				furthest = max(furthest, end)
			}
		}
	}
}

// forEachPod matches a prompt, and calls visit for each pod while it holds the index's lock.
func (e *Engines) forEachPod(q *routers.Question, visit func(*pod, *scratch)) {
	x := e.index
	x.mu.RLock()
	defer x.mu.RUnlock()
	if len(e.pods) == 0 {
		return
	}
	s := scratches.Get().(*scratch)
	defer scratches.Put(s)
	x.find(q, s)
	x.findConnector(q, s)
	for _, p := range e.pods {
		visit(p, s)
	}
}

// prefixOf returns the match of a pod's i-th rank.
func (x *index) prefixOf(p *pod, i int, q *routers.Question, s *scratch) routers.EnginePrefix {
	n := p.streams[i].cache.number
	return routers.EnginePrefix{
		Pod: p.address, Model: p.model, Server: p.Server, Rank: p.firstRank + i, NumRanks: len(p.streams),
		GPU: s.reach[n][gpu], CPU: s.reach[n][cpu], Disk: s.reach[n][disk],
		Connector:      s.connector[n],
		TrustConnector: s.connector[n] > 0 && !x.hasTenants && q.Salt == "" && q.LoRA == "",
	}
}

var _ routers.EngineIndex = (*Engines)(nil)

// FindEngines implements routers.EngineIndex.
func (e *Engines) FindEngines(q *routers.Question, into []routers.EnginePrefix) []routers.EnginePrefix {
	e.forEachPod(q, func(p *pod, s *scratch) {
		for i := range p.streams {
			into = append(into, e.index.prefixOf(p, i, q, s))
		}
	})
	return into
}

// Find implements routers.Finder. It reports the longest prefix of any rank of each pod.
func (e *Engines) Find(q *routers.Question, into []routers.Reach) []routers.Reach {
	e.forEachPod(q, func(p *pod, s *scratch) {
		if p.model != "" && p.model != q.Model {
			return
		}
		best := routers.Reach{Holder: routers.Holder{Server: p.Server, Pod: p.address}}
		for i := range p.streams {
			prefix := e.index.prefixOf(p, i, q, s)
			r := prefix.Reach()
			best.GPU, best.CPU, best.Disk = max(best.GPU, r.GPU), max(best.CPU, r.CPU), max(best.Disk, r.Disk)
		}
		if best.Disk > 0 {
			into = append(into, best)
		}
	})
	return into
}

// HasOnGPU reports whether any rank of a pod has the end of an LMCache chunk in GPU memory. vLLM evicts a prompt from
// its end, so the rank then has the chunk's whole prefix. The result is always false without Options.Texts.
func (e *Engines) HasOnGPU(pod string, chunk routers.EngineChunk) bool {
	x := e.index
	x.mu.RLock()
	defer x.mu.RUnlock()
	p := e.pods[pod]
	if p == nil || p.model != "" && p.model != chunk.Model {
		return false
	}
	key := chunkKey{scope: x.begin(chunk.LoRA, chunk.Salt).scope, hash: chunk.Hash}
	return slices.ContainsFunc(p.streams, func(s *stream) bool {
		_, found := s.cache.gpuChunks[key]
		return found
	})
}
