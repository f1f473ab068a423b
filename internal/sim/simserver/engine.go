package simserver

import "slices"

// Engine is an inference engine that is attached to a Server and serves one model.
type Engine struct {
	server *Server
	model  string
	hybrid bool // the model has a second object group, with a sliding window
}

func newEngine(s *Server, model string) *Engine {
	return &Engine{server: s, model: model, hybrid: slices.Contains(s.opts.HybridModels, model)}
}

// Engine returns the engine of a model, or nil if the server has none.
func (s *Server) Engine(model string) *Engine {
	for _, e := range s.engines {
		if e.model == model {
			return e
		}
	}
	return nil
}

// Serve calls Engine.Serve on the default engine.
func (s *Server) Serve(prompt []int64) (stored int) { return s.engines[0].Serve(prompt) }

// Store calls Engine.Store on the default engine.
func (s *Server) Store(prompt []int64) (stored int) { return s.engines[0].Store(prompt) }

// Lookup calls Engine.Lookup on the default engine.
func (s *Server) Lookup(prompt []int64) *Request { return s.engines[0].Lookup(prompt) }

// Evict calls Engine.Evict on the default engine.
func (s *Server) Evict(prompt []int64) { s.engines[0].Evict(prompt) }

// EvictSuffix calls Engine.EvictSuffix on the default engine.
func (s *Server) EvictSuffix(prompt []int64, keepTokens int) {
	s.engines[0].EvictSuffix(prompt, keepTokens)
}

// chunk is a complete chunk of a prompt.
type chunk struct {
	hash   string
	tokens []uint32
	offset int // position of the first token in the prompt
}

// part is an object together with the chunk that it belongs to.
type part struct {
	object
	chunk *chunk
}

func (s *Server) chunksOf(prompt []int64) []chunk {
	ids := make([]uint32, len(prompt))
	for i, id := range prompt {
		ids[i] = uint32(id)
	}
	size := s.opts.ChunkSize
	all := make([]chunk, len(ids)/size)
	hashes := s.hasher.Hashes(nil, ids)
	for i := range all {
		width := len(hashes) / len(all)
		all[i] = chunk{hash: string(hashes[i*width:][:width]), tokens: ids[i*size:][:size], offset: i * size}
	}
	return all
}

func (e *Engine) objectGroups() int {
	if e.hybrid {
		return 2
	}
	return 1
}

func (e *Engine) partsPerChunk() int { return e.objectGroups() * e.server.opts.Ranks }

// partsOf returns all objects of a prompt, chunk by chunk.
func (e *Engine) partsOf(prompt []int64) []part {
	chunks := e.server.chunksOf(prompt)
	parts := make([]part, 0, len(chunks)*e.partsPerChunk())
	for i := range chunks {
		for group := range e.objectGroups() {
			for rank := range e.server.opts.Ranks {
				o := object{model: e.model, hash: chunks[i].hash, rank: rank, group: group}
				parts = append(parts, part{object: o, chunk: &chunks[i]})
			}
		}
	}
	return parts
}

// Serve runs a whole request: Lookup, then Request.Finish. It returns the number of tokens stored. A prefix that was
// found at a peer is not stored, so use Store to give a second server a permanent copy.
func (e *Engine) Serve(prompt []int64) (stored int) { return e.Lookup(prompt).Finish() }

// Store stores a prompt without a lookup, as an engine does that has computed all of it. It returns the number of
// tokens stored.
func (e *Engine) Store(prompt []int64) (stored int) {
	parts := e.partsOf(prompt)
	s := e.server
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	return s.store(parts)
}

// Evict removes the unlocked objects of a prompt from L1, as the eviction loop would.
func (e *Engine) Evict(prompt []int64) { e.EvictSuffix(prompt, 0) }

// EvictSuffix is like Evict, but keeps the chunks that begin within the first keepTokens tokens.
func (e *Engine) EvictSuffix(prompt []int64, keepTokens int) {
	parts := e.partsOf(prompt)
	s := e.server
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	for _, p := range parts {
		if p.chunk.offset >= keepTokens && !s.isLocked(p.object) && s.remove(s.l1, p.object) {
			s.stats.Evicted++
		}
	}
}

// Request is a request that waits in an engine's queue after its lookup. It holds read locks on the prefix that was
// found, and keeps the temporary copies alive, until Finish or Abort is called.
type Request struct {
	// HitTokens is the length of the prefix that the lookup found.
	HitTokens int

	server   *Server
	load     *load
	hitParts int
	ended    bool // guarded by Server.mu
}

// Lookup finds the longest cached prefix of a prompt in L1, L2 and the attached peers, and brings it into L1.
func (e *Engine) Lookup(prompt []int64) *Request {
	if e.server.opts.LocalLookups {
		return e.lookup(prompt, localLookupLoad)
	}
	return e.lookup(prompt, lookupLoad)
}

func (e *Engine) lookup(prompt []int64, kind loadKind) *Request {
	s := e.server
	l := e.startLoad(e.partsOf(prompt), kind)
	s.mu.Lock()
	defer s.mu.Unlock()
	hitParts := len(s.completeLoad(l))
	s.unlockLoad(l, hitParts)
	s.activeRequests++
	return &Request{HitTokens: hitParts / l.partsPerChunk * s.opts.ChunkSize, server: s, load: l, hitParts: hitParts}
}

// Finish reads the prefix that was found, which deletes its temporary copies, and stores the rest of the prompt. It
// returns the number of tokens stored. On a request that has ended, Finish does nothing.
func (r *Request) Finish() (stored int) { return r.end(r.load.parts[r.hitParts:]) }

// Abort ends the request without storing anything. On a request that has ended, Abort does nothing.
func (r *Request) Abort() { r.end(nil) }

func (r *Request) end(computed []part) (stored int) {
	s := r.server
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.ended {
		return 0
	}
	r.ended = true
	s.activeRequests--
	s.advance()
	s.unlockLoad(r.load, 0)
	stored = s.store(computed)
	for _, t := range s.tiers {
		s.access(t, r.load.parts)
	}
	return stored
}

// Span is one engine whose ranks are spread over several servers, each with a different Options.Shard. LMCache numbers
// the ranks per server, so all servers report the same keys for different data.
type Span []*Server

// Serve runs a request on all servers, without P2P. It returns the largest number of tokens that a server stored.
func (span Span) Serve(prompt []int64) (stored int) {
	for _, s := range span {
		stored = max(stored, s.engines[0].lookup(prompt, localLookupLoad).Finish())
	}
	return stored
}

// Holds returns the length in tokens of the prefix that the engine can use, which every server must hold.
func (span Span) Holds(prompt []int64) int {
	held := make([]int, len(span))
	for i, s := range span {
		held[i] = s.Holds(prompt)
	}
	return slices.Min(held)
}
