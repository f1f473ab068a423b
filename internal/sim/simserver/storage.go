package simserver

import "slices"

// This file has the operations on a server's tiers. The caller of every function holds Server.mu.

// advance applies everything that has become due: evictions, unlocks by peers, and the completion of prefetches. Every
// operation calls it first, so none of these needs a goroutine.
func (s *Server) advance() {
	now := s.opts.Clock.Now()
	interval := s.opts.EvictionInterval
	for interval > 0 && !s.nextEviction.After(now) {
		if s.evictAtWatermark() == 0 {
			// The remaining checks that are due would not evict anything either.
			s.nextEviction = s.nextEviction.Add(now.Sub(s.nextEviction).Truncate(interval))
		}
		s.nextEviction = s.nextEviction.Add(interval)
	}
	s.releasePeerLocks(now)
	s.completePrefetches(now)
}

// usedObjects returns the L1 usage, including memory that running loads have reserved.
func (s *Server) usedObjects() int { return len(s.l1.entries) + s.stagedCount }

// fits reports whether L1 can allocate n more objects.
func (s *Server) fits(n int) bool {
	return s.l1.capacity == 0 || s.opts.EvictionInterval < 0 || s.usedObjects()+n <= s.l1.capacity
}

// evictAtWatermark is one iteration of LMCache's L1 eviction loop. It returns the number of evicted objects.
func (s *Server) evictAtWatermark() int {
	if s.opts.BufferOnly || s.l1.capacity == 0 {
		return 0
	}
	if float64(s.usedObjects())/float64(s.l1.capacity) < s.opts.Watermark {
		return 0
	}
	count := max(1, int(float64(s.usedObjects())*s.opts.EvictionRatio))
	victims := s.l1.evictionCandidates(count)
	for _, o := range victims {
		s.remove(s.l1, o)
	}
	s.stats.Evicted += len(victims)
	return len(victims)
}

// evictAfterWrite trims L2 to its capacity. With a negative EvictionInterval, it also brings L1 below the watermark.
func (s *Server) evictAfterWrite() {
	if s.l2.capacity > 0 {
		for _, o := range s.l2.evictionCandidates(len(s.l2.entries) - s.l2.capacity) {
			s.remove(s.l2, o)
		}
	}
	for s.opts.EvictionInterval < 0 {
		if s.evictAtWatermark() == 0 {
			return
		}
	}
}

// remove deletes an object from a tier and queues the event. It reports whether the object was resident.
func (s *Server) remove(t *tier, o object) bool {
	if !t.remove(o) {
		return false
	}
	s.reports.remove(s, t, o)
	return true
}

// isLocked reports whether an L1 object is being read or loaded.
func (s *Server) isLocked(o object) bool {
	e := s.l1.entries[o]
	return s.staged[o] > 0 || (e != nil && e.readLocks > 0)
}

// unlock releases one read lock of each entry, and deletes temporary copies that have no reader left.
func (s *Server) unlock(entries []*entry) {
	for _, e := range entries {
		e.readLocks--
		resident := s.l1.entries[e.object] == e // false after a forced delete
		if resident && e.temporary && e.readLocks == 0 {
			s.remove(s.l1, e.object)
		}
	}
}

// promote marks objects as recently used. It goes backwards, as LMCache does, so that a prompt is evicted from its end.
func promote(t *tier, parts []part) {
	for _, p := range slices.Backward(parts) {
		t.touch(p.object)
	}
}

// access promotes objects and queues an access event for each of them, whether or not it is resident.
func (s *Server) access(t *tier, parts []part) {
	promote(t, parts)
	for _, p := range parts {
		s.reports.access(s, t, p.object)
	}
}

// store writes the objects that L1 lacks to all tiers. A resident object stays as it is, even if it is temporary. If
// the new objects do not fit into L1, nothing is stored. store returns the number of tokens in the stored chunks.
func (s *Server) store(parts []part) (storedTokens int) {
	var fresh []part
	for _, p := range parts {
		if !s.opts.NoTokenIDs && s.opts.Flush > 0 {
			s.reports.bindTokens(p.hash)
		}
		if s.l1.entries[p.object] == nil {
			fresh = append(fresh, p)
		}
	}
	if !s.fits(len(fresh)) {
		return 0
	}
	for _, t := range s.tiers {
		for _, p := range fresh {
			if t.entries[p.object] == nil {
				t.add(p.object, s.opts.Shard)
				s.reports.store(s, t, p.object, p.chunk)
			}
		}
		promote(t, fresh)
	}
	for i, p := range fresh {
		if i == 0 || fresh[i-1].chunk != p.chunk {
			storedTokens += len(p.chunk.tokens)
		}
		if s.opts.BufferOnly {
			s.remove(s.l1, p.object)
		}
	}
	s.evictAfterWrite()
	return storedTokens
}
