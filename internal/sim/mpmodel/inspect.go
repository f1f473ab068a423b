package mpmodel

import (
	"iter"
	"time"
)

// This file exposes a server's true contents. Nothing here counts as an access.

// Residency says where a server has an object or a whole chunk, with the data of its own shard.
type Residency struct {
	L1        bool // a permanent copy in L1
	Temporary bool // a copy in L1 of which at least one object is temporary
	L2        bool
}

// Residency returns where the server has an object. A server that has stopped has only its L2.
func (s *Server) Residency(o Object) Residency {
	resident := s.l1.entries[o]
	stored := s.l2.entries[o]
	inL1 := !s.stopped && resident != nil && resident.shard == s.cfg.Shard
	return Residency{
		L1:        inL1 && !resident.temporary,
		Temporary: inL1 && resident.temporary,
		L2:        stored != nil && stored.shard == s.cfg.Shard,
	}
}

// Objects yields the objects of a tier, least recently used first. The server must not change meanwhile.
func (s *Server) Objects(name Tier) iter.Seq[Object] {
	return func(yield func(Object) bool) {
		for e := range s.tier(name).all() {
			if !yield(e.Object) {
				return
			}
		}
	}
}

// Len returns the number of objects in a tier.
func (s *Server) Len(name Tier) int { return len(s.tier(name).entries) }

func (s *Server) tier(name Tier) *tier {
	if name == L1 {
		return s.l1
	}
	return s.l2
}

// OpenPrefetchJobs returns the number of jobs that are pending, or whose result has not been polled.
func (s *Server) OpenPrefetchJobs() int { return len(s.jobs) }

// HeldChunks returns the length of the longest prefix that an engine could use, if it could read only the objects whose
// residency is accepted.
func (s *Server) HeldChunks(now time.Time, prompt Prompt, accept func(Residency) bool) int {
	s.Advance(now)
	return prompt.usableChunks(func(i int) bool { return accept(s.Residency(prompt.Parts[i].Object)) })
}
