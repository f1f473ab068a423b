package simserver

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// Engine is an inference engine that is attached to a Server and serves one model.
type Engine struct {
	server *Server
	spec   mpmodel.Engine
}

// Engine returns the engine of a model, or nil if the server has none.
func (s *Server) Engine(model string) *Engine {
	for _, e := range s.engines {
		if e.spec.Model == model {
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

// hash hashes a prompt. The caller should not hold Server.mu, because this is the most expensive step of a request.
func (e *Engine) hash(prompt []int64) mpmodel.Prompt {
	return mpmodel.NewPrompt(e.server.hasher, e.spec, e.server.opts.Salt, prompt)
}

// Serve runs a whole request: Lookup, then Request.Finish. It returns the number of tokens stored. A prefix that was
// found at a peer is not stored, so use Store to give a second server a permanent copy.
func (e *Engine) Serve(prompt []int64) (stored int) { return e.Lookup(prompt).Finish() }

// Store stores a prompt without a lookup, as an engine does that has computed all of it. It returns the number of
// tokens stored.
func (e *Engine) Store(prompt []int64) (stored int) {
	hashed := e.hash(prompt)
	s := e.server
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cache.Store(s.now(), hashed)
}

// Evict removes the unlocked objects of a prompt from L1, as the eviction loop would.
func (e *Engine) Evict(prompt []int64) { e.EvictSuffix(prompt, 0) }

// EvictSuffix is like Evict, but keeps the chunks that begin within the first keepTokens tokens.
func (e *Engine) EvictSuffix(prompt []int64, keepTokens int) {
	hashed := e.hash(prompt)
	s := e.server
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cache.Evict(s.now(), hashed, keepTokens)
}

// Disconnect detaches the engine, as when its pod is evicted before the MP server's. The server then rejects prefetches
// of the model, but keeps its chunks and serves them to peers.
func (e *Engine) Disconnect() { e.setConnected(false) }

// Connect undoes Disconnect.
func (e *Engine) Connect() { e.setConnected(true) }

func (e *Engine) setConnected(connected bool) {
	e.server.mu.Lock()
	defer e.server.mu.Unlock()
	e.server.cache.SetConnected(e.spec.Model, connected)
}

// Request is a request that waits in an engine's queue after its lookup. It holds read locks on the prefix that was
// found, and keeps the temporary copies alive, until Finish or Abort is called.
type Request struct {
	// HitTokens is the length of the prefix that the lookup found.
	HitTokens int
	// Stall is how long a real lookup would have waited behind the timeouts of stopped peers. Lookup does not wait.
	Stall time.Duration

	server  *Server
	request *mpmodel.Request
}

// Lookup finds the longest cached prefix of a prompt in L1, L2 and the attached peers, and brings it into L1.
func (e *Engine) Lookup(prompt []int64) *Request { return e.lookup(prompt, e.server.opts.LocalLookups) }

func (e *Engine) lookup(prompt []int64, local bool) *Request {
	hashed := e.hash(prompt)
	s := e.server
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refreshInstantPeers()
	lookup := s.cache.Lookup
	if local {
		lookup = s.cache.LookupLocally
	}
	r := lookup(s.now(), hashed)
	s.countLookup(e.spec.Model, len(prompt), r.HitChunks, r.L1Chunks)
	return &Request{HitTokens: r.HitChunks * s.opts.ChunkSize, Stall: r.Stall, server: s, request: r}
}

// Finish reads the prefix that was found, which deletes its temporary copies, and stores the rest of the prompt. It
// returns the number of tokens stored. On a request that has ended, Finish does nothing.
func (r *Request) Finish() (stored int) {
	r.server.mu.Lock()
	defer r.server.mu.Unlock()
	return r.request.Finish(r.server.now())
}

// Abort ends the request without storing anything. On a request that has ended, Abort does nothing.
func (r *Request) Abort() {
	r.server.mu.Lock()
	defer r.server.mu.Unlock()
	r.request.Abort(r.server.now())
}

// Span is one engine whose ranks are spread over several servers, each with a different Options.Shard. LMCache numbers
// the ranks per server, so all servers report the same keys for different data.
type Span []*Server

// Serve runs a request on all servers, without P2P. It returns the largest number of tokens that a server stored.
func (span Span) Serve(prompt []int64) (stored int) {
	for _, s := range span {
		stored = max(stored, s.engines[0].lookup(prompt, true).Finish())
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
