package mpmodel

import "time"

// Store stores a prompt without a lookup, as an engine does that has computed all of it. It returns the number of
// tokens stored.
func (s *Server) Store(now time.Time, prompt Prompt) (storedTokens int) {
	s.Advance(now)
	return s.store(prompt, 0)
}

// Request is a request that waits in an engine's queue after its lookup. It holds read locks on the prefix that was
// found, and keeps the temporary copies alive, until Finish or Abort is called.
type Request struct {
	// HitChunks is the length of the prefix that the lookup found. L1 alone would have served L1Chunks of them.
	HitChunks, L1Chunks int
	// Stall is how long the lookup had to wait for the prefetch thread. The model returns the result at once, and
	// leaves it to the caller to account for the delay.
	Stall time.Duration

	server *Server
	load   *load
	ended  bool
}

// Lookup finds the longest cached prefix of a prompt in L1, L2 and the attached peers, and brings it into L1.
func (s *Server) Lookup(now time.Time, prompt Prompt) *Request {
	return s.lookup(now, prompt, lookupLoad)
}

// LookupLocally is like Lookup, but takes nothing from peers. It still waits for those that have stopped. LMCache has
// no such mode. It lets a benchmark measure routing alone.
func (s *Server) LookupLocally(now time.Time, prompt Prompt) *Request {
	return s.lookup(now, prompt, localLookupLoad)
}

func (s *Server) lookup(now time.Time, prompt Prompt, kind loadKind) *Request {
	s.Advance(now)
	l := s.startLoad(prompt, kind)
	r := &Request{server: s, load: l, Stall: l.startsAt.Sub(s.now), L1Chunks: prompt.usableChunks(l.isLocked)}
	s.reportByRank(func() { s.admit(l) })
	r.HitChunks = prompt.usableChunks(l.isLocked)
	var hits []Part
	for i, p := range prompt.Parts {
		if prompt.readsPart(r.HitChunks, i) {
			hits = append(hits, p)
		}
	}
	s.reportByRank(func() { s.access(s.l1, hits) })
	for i := range prompt.Parts {
		if !prompt.readsPart(r.HitChunks, i) {
			s.unlockPart(l, i)
		}
	}
	s.activeRequests++
	return r
}

// Finish reads the prefix that was found, which deletes its temporary copies, and stores the rest of the prompt. It
// returns the number of tokens stored. On a request that has ended, Finish does nothing.
func (r *Request) Finish(now time.Time) (storedTokens int) { return r.end(now, r.HitChunks) }

// Abort ends the request without storing anything. On a request that has ended, Abort does nothing.
func (r *Request) Abort(now time.Time) { r.end(now, len(r.load.prompt.Chunks)) }

func (r *Request) end(now time.Time, firstComputed int) (storedTokens int) {
	s := r.server
	if r.ended || s.stopped {
		return 0
	}
	r.ended = true
	s.activeRequests--
	s.Advance(now)
	s.reportByRank(func() { s.unlockLoad(r.load) })
	storedTokens = s.store(r.load.prompt, firstComputed)
	for _, t := range s.tiers {
		s.access(t, r.load.prompt.Parts)
	}
	return storedTokens
}
