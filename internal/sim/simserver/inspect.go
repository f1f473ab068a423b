package simserver

// This file exposes a server's true contents to tests and benchmarks. Nothing here counts as an access.

// Stats has the counters of a server since its creation, and its current size.
type Stats struct {
	Heartbeats      int // successful heartbeats
	Registered      int // successful registrations
	Batches         int // event batches that the coordinator accepted
	Entries         int // events in the accepted batches
	Lost            int // events that were dropped or whose report failed
	Deletes         int // delete requests received
	SkippedKeys     int // keys that delete requests skipped because they were locked
	Prefetches      int // prefetch jobs accepted
	TemporaryCopies int // objects that lookups fetched as temporary copies
	Evicted         int // objects evicted from L1

	OpenPrefetchJobs int // jobs that are pending, or whose result has not been polled
	L1, L2           int // resident objects
}

// Stats returns the current statistics.
func (s *Server) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	stats := s.stats
	stats.Lost = s.reports.dropped
	stats.OpenPrefetchJobs = len(s.jobs)
	stats.L1 = len(s.l1.entries)
	stats.L2 = len(s.l2.entries)
	return stats
}

// ChunkID identifies a chunk. Hash has the raw bytes of the chunk hash.
type ChunkID struct{ Model, Hash string }

// Residency says where a server has all objects of a chunk, with the data of its own shard.
type Residency struct {
	L1        bool // a permanent copy in L1
	Temporary bool // a copy in L1 of which at least one object is temporary
	L2        bool
}

// Contents returns all complete chunks of the server. A server that has ended has only its L2.
func (s *Server) Contents() map[ChunkID]Residency {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	contents := map[ChunkID]Residency{}
	for _, t := range s.tiers {
		for o := range t.entries {
			if o.rank != 0 || o.group != 0 {
				continue
			}
			if r := s.Engine(o.model).residency(o.hash); r != (Residency{}) {
				contents[ChunkID{Model: o.model, Hash: o.hash}] = r
			}
		}
	}
	return contents
}

// residency returns where the server has a chunk. The caller holds Server.mu.
func (e *Engine) residency(hash string) Residency {
	s := e.server
	inL1 := !s.ended.Load()
	inL2 := true
	temporary := false
	for group := range e.objectGroups() {
		for rank := range s.opts.Ranks {
			o := object{model: e.model, hash: hash, rank: rank, group: group}
			resident, stored := s.l1.entries[o], s.l2.entries[o]
			inL1 = inL1 && resident != nil && resident.shard == s.opts.Shard
			inL2 = inL2 && stored != nil && stored.shard == s.opts.Shard
			temporary = temporary || (resident != nil && resident.temporary)
		}
	}
	return Residency{L1: inL1 && !temporary, Temporary: inL1 && temporary, L2: inL2}
}

// Holds returns the length in tokens of the longest prefix of which the server has a permanent copy in L1 or L2.
func (e *Engine) Holds(prompt []int64) int {
	return e.prefixLength(prompt, func(r Residency) bool { return r.L1 || r.L2 })
}

// HoldsInL1 returns the length in tokens of the longest prefix of which the server has a permanent copy in L1.
func (e *Engine) HoldsInL1(prompt []int64) int {
	return e.prefixLength(prompt, func(r Residency) bool { return r.L1 })
}

// Holds calls Engine.Holds on the default engine.
func (s *Server) Holds(prompt []int64) int { return s.engines[0].Holds(prompt) }

// HoldsInL1 calls Engine.HoldsInL1 on the default engine.
func (s *Server) HoldsInL1(prompt []int64) int { return s.engines[0].HoldsInL1(prompt) }

func (e *Engine) prefixLength(prompt []int64, held func(Residency) bool) (tokens int) {
	s := e.server
	chunks := s.chunksOf(prompt)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.advance()
	for _, c := range chunks {
		if !held(e.residency(c.hash)) {
			break
		}
		tokens += len(c.tokens)
	}
	return tokens
}
