package simserver

import (
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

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
	PeerTimeouts    int // P2P lookups that timed out because the peer had stopped
	LoadTimeouts    int // transfers from a peer that exceeded Options.LoadTimeout
	// LongestStall is the longest time that a lookup or prefetch has waited behind the timeouts of stopped peers.
	LongestStall time.Duration

	OpenPrefetchJobs int // jobs that are pending, or whose result has not been polled
	L1, L2           int // resident objects
}

// Stats returns the current statistics.
func (s *Server) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cache.Advance(s.now())
	counters := s.cache.Counters()
	stats := s.stats
	stats.Lost = counters.LostEvents
	stats.Deletes = counters.Deletes
	stats.SkippedKeys = counters.SkippedKeys
	stats.Prefetches = counters.Prefetches
	stats.TemporaryCopies = counters.TemporaryCopies
	stats.Evicted = counters.Evicted
	stats.PeerTimeouts = counters.PeerTimeouts
	stats.LoadTimeouts = counters.LoadTimeouts
	stats.LongestStall = counters.LongestStall
	stats.OpenPrefetchJobs = s.cache.OpenPrefetchJobs()
	stats.L1 = s.cache.Len(mpmodel.L1)
	stats.L2 = s.cache.Len(mpmodel.L2)
	return stats
}

// ChunkID identifies a chunk. Hash has the raw bytes of the chunk hash.
type ChunkID struct{ Model, Hash string }

// Contents returns all complete chunks of the server. A chunk of a recurrent model is complete without its state. A
// server that has ended has only its L2.
func (s *Server) Contents() map[ChunkID]mpmodel.Residency {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cache.Advance(s.now())
	contents := map[ChunkID]mpmodel.Residency{}
	for _, tier := range []mpmodel.Tier{mpmodel.L1, mpmodel.L2} {
		for o := range s.cache.Objects(tier) {
			if o.Rank != 0 || o.Group != 0 {
				continue
			}
			if r := s.Engine(o.Model).residency(o); r != (mpmodel.Residency{}) {
				contents[ChunkID{Model: o.Model, Hash: o.Hash}] = r
			}
		}
	}
	return contents
}

// residency returns where the server has the chunk of an object. The caller holds Server.mu.
func (e *Engine) residency(o mpmodel.Object) mpmodel.Residency {
	groups := e.spec.ObjectGroups()
	if e.spec.Attention == mpmodel.Recurrent {
		groups = 1
	}
	inL1 := true
	inL2 := true
	temporary := false
	for o.Group = range groups {
		for o.Rank = range e.spec.Ranks {
			r := e.server.cache.Residency(o)
			inL1 = inL1 && (r.L1 || r.Temporary)
			inL2 = inL2 && r.L2
			temporary = temporary || r.Temporary
		}
	}
	return mpmodel.Residency{L1: inL1 && !temporary, Temporary: inL1 && temporary, L2: inL2}
}

// Holds returns the length in tokens of the longest prefix of which the server has a permanent copy in L1 or L2.
func (e *Engine) Holds(prompt []int64) int {
	return e.prefixLength(prompt, func(r mpmodel.Residency) bool { return r.L1 || r.L2 })
}

// HoldsInL1 returns the length in tokens of the longest prefix of which the server has a permanent copy in L1.
func (e *Engine) HoldsInL1(prompt []int64) int {
	return e.prefixLength(prompt, func(r mpmodel.Residency) bool { return r.L1 })
}

// Holds calls Engine.Holds on the default engine.
func (s *Server) Holds(prompt []int64) int { return s.engines[0].Holds(prompt) }

// HoldsInL1 calls Engine.HoldsInL1 on the default engine.
func (s *Server) HoldsInL1(prompt []int64) int { return s.engines[0].HoldsInL1(prompt) }

func (e *Engine) prefixLength(prompt []int64, held func(mpmodel.Residency) bool) (tokens int) {
	hashed := e.hash(prompt)
	s := e.server
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cache.HeldChunks(s.now(), hashed, held) * s.opts.ChunkSize
}
