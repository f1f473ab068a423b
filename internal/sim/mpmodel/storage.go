package mpmodel

import (
	"slices"
	"time"
)

// Advance applies everything that has become due: evictions, unlocks by peers, and the completion of prefetches. Every
// method that takes a time calls it first.
func (s *Server) Advance(now time.Time) {
	if s.stopped {
		return
	}
	if now.After(s.now) {
		s.now = now
	}
	interval := s.cfg.EvictionInterval
	for interval > 0 && !s.nextEviction.After(now) {
		if s.evictAtWatermark(s.nextEviction) == 0 {
			// The remaining checks that are due would not evict anything either.
			s.nextEviction = s.nextEviction.Add(now.Sub(s.nextEviction).Truncate(interval))
		}
		s.nextEviction = s.nextEviction.Add(interval)
	}
	s.releasePeerLocks()
	s.completePrefetches()
}

// usedObjects returns the L1 usage, including memory that running loads have reserved.
func (s *Server) usedObjects() int { return len(s.l1.entries) + s.stagedCount }

// allocatedObjects returns the size of L1 at a time, or 0 if L1 has no limit.
func (s *Server) allocatedObjects(at time.Time) int {
	if s.cfg.InitialL1Objects == 0 {
		return s.l1.capacity
	}
	grown := float64(s.cfg.InitialL1Objects) + at.Sub(s.createdAt).Seconds()*s.cfg.L1Growth
	return int(min(grown, float64(s.l1.capacity)))
}

// fits reports whether L1 can allocate n more objects.
func (s *Server) fits(n int) bool {
	return s.l1.capacity == 0 || s.cfg.EvictionInterval < 0 || s.usedObjects()+n <= s.allocatedObjects(s.now)
}

// evictAtWatermark is one iteration of LMCache's L1 eviction loop. It returns the number of evicted objects.
func (s *Server) evictAtWatermark(at time.Time) int {
	if s.cfg.BufferOnly || s.l1.capacity == 0 {
		return 0
	}
	if float64(s.usedObjects())/float64(s.allocatedObjects(at)) < s.cfg.Watermark {
		return 0
	}
	count := max(1, int(float64(s.usedObjects())*s.cfg.EvictionRatio))
	victims := s.l1.evictionCandidates(count)
	for _, o := range victims {
		s.remove(s.l1, o)
	}
	s.counters.Evicted += len(victims)
	return len(victims)
}

// evictAfterWrite trims L2 to its capacity. With a negative EvictionInterval, it also brings L1 below the watermark.
func (s *Server) evictAfterWrite() {
	if s.l2.capacity > 0 {
		for _, o := range s.l2.evictionCandidates(len(s.l2.entries) - s.l2.capacity) {
			s.remove(s.l2, o)
		}
	}
	for s.cfg.EvictionInterval < 0 {
		if s.evictAtWatermark(s.now) == 0 {
			return
		}
	}
}

// add inserts an object that is not resident into a tier, and queues the event.
func (s *Server) add(t *tier, p Part, shard int, temporary bool) *entry {
	e := t.add(p.Object, shard)
	e.temporary = temporary
	s.queueEvent(StoreEvent, t, p)
	if s.cfg.OnChange != nil {
		s.cfg.OnChange(Change{Object: p.Object, Tier: t.name, Added: true, Temporary: temporary})
	}
	return e
}

// remove deletes an object from a tier and queues the event. It reports whether the object was resident.
func (s *Server) remove(t *tier, o Object) bool {
	e := t.remove(o)
	if e == nil {
		return false
	}
	if t == s.l2 {
		delete(s.storedAgain, o)
	}
	s.queueEvent(DeleteEvent, t, Part{Object: o})
	if s.cfg.OnChange != nil {
		s.cfg.OnChange(Change{Object: o, Tier: t.name, Temporary: e.temporary})
	}
	return true
}

// isLocked reports whether an L1 object is being read or loaded.
func (s *Server) isLocked(o Object) bool {
	e := s.l1.entries[o]
	return s.staged[o] > 0 || (e != nil && e.readLocks > 0)
}

// unlock releases one read lock, and deletes a temporary copy that has no reader left.
func (s *Server) unlock(e *entry) {
	e.readLocks--
	if e.temporary && e.readLocks == 0 && s.l1.entries[e.Object] == e { // a forced delete may have removed it
		s.remove(s.l1, e.Object)
	}
}

// promote marks objects as recently used. It goes backwards, as LMCache does, so that a prompt is evicted from its end.
func promote(t *tier, parts []Part) {
	for _, p := range slices.Backward(parts) {
		t.touch(p.Object)
	}
}

// access promotes objects and queues an access event for each of them, whether or not it is resident.
func (s *Server) access(t *tier, parts []Part) {
	promote(t, parts)
	for _, p := range parts {
		s.queueEvent(AccessEvent, t, Part{Object: p.Object})
	}
}

// store writes the chunks of a prompt from index first on to all tiers, unless L1 has them. A resident object stays as
// it is, even if it is temporary. If the new objects do not fit into L1, nothing is stored. store returns the number of
// tokens in the stored chunks.
func (s *Server) store(prompt Prompt, first int) (storedTokens int) {
	var fresh []Part
	for _, p := range prompt.Parts[first*prompt.Engine.objectsPerChunk():] {
		if !s.cfg.NoTokenIDs && !s.cfg.NoEvents {
			s.events.bindTokens(p.Hash)
		}
		empty := prompt.isRecurrentState(p.Object) && p.Chunk != &prompt.Chunks[len(prompt.Chunks)-1]
		if !empty && s.l1.entries[p.Object] == nil {
			fresh = append(fresh, p)
		}
	}
	if !s.fits(len(fresh)) {
		return 0
	}
	for _, group := range s.splitByRank(fresh) {
		for _, t := range s.tiers {
			for _, p := range group {
				if t.entries[p.Object] == nil {
					s.add(t, p, s.cfg.Shard, false)
				} else if t == s.l2 && s.cfg.ReportsPresentStores {
					s.reportPresentStore(p)
				}
			}
		}
	}
	for _, t := range s.tiers {
		promote(t, fresh)
	}
	for i, p := range fresh {
		if i == 0 || fresh[i-1].Chunk != p.Chunk {
			storedTokens += len(p.Chunk.Tokens)
		}
		if s.cfg.BufferOnly {
			s.remove(s.l1, p.Object)
		}
	}
	s.evictAfterWrite()
	return storedTokens
}

func (s *Server) reportPresentStore(p Part) {
	if s.storedAgain == nil {
		s.storedAgain = map[Object]bool{}
	}
	s.storedAgain[p.Object] = true
	s.queueEvent(StoreEvent, s.l2, p)
}

// StoredAgain reports whether the process has reported the store of an object that L2 already had, and has not
// deleted the object since.
func (s *Server) StoredAgain(o Object) bool { return s.storedAgain[o] }

// Delete handles DELETE /cache/objects. tier is "l1", "l2" or "all". Locked L1 objects are skipped, unless force is
// set. An L2 adapter counts every requested key as deleted.
func (s *Server) Delete(now time.Time, objects []Object, tier string, force bool) (deleted, skipped int) {
	s.Advance(now)
	for _, t := range s.tiers {
		if tier != "all" && tier != string(t.name) {
			continue
		}
		for _, o := range objects {
			if t == s.l1 && s.isLocked(o) && !force {
				skipped++
			} else if t == s.l2 && s.failsDelete != nil && s.failsDelete(o) {
				deleted++
			} else if s.remove(t, o) {
				deleted++
			} else if t == s.l2 {
				deleted++
				if s.cfg.ReportsAbsentDeletes {
					s.queueEvent(DeleteEvent, t, Part{Object: o})
				}
			}
		}
	}
	s.counters.Deletes++
	s.counters.SkippedKeys += skipped
	return deleted, skipped
}

// Evict removes the unlocked objects of a prompt from L1, as the eviction loop would. It keeps the chunks that begin
// within the first keepTokens tokens.
func (s *Server) Evict(now time.Time, prompt Prompt, keepTokens int) {
	s.Advance(now)
	for _, p := range prompt.Parts {
		if p.Chunk.Offset >= keepTokens && !s.isLocked(p.Object) && s.remove(s.l1, p.Object) {
			s.counters.Evicted++
		}
	}
}

// Arrange adds objects to L1 and puts them in an LRU order, least recently used first. It evicts the oldest objects
// that would bring L1 to its watermark. LMCache cannot do this. It models an ideal drain in benchmarks.
func (s *Server) Arrange(now time.Time, parts []Part) {
	s.Advance(now)
	for _, p := range parts {
		if s.l1.entries[p.Object] == nil {
			s.add(s.l1, p, s.cfg.Shard, false)
		}
		s.l1.touch(p.Object)
	}
	limit := int(float64(s.allocatedObjects(s.now))*s.cfg.Watermark) - 1
	for _, o := range s.l1.evictionCandidates(s.usedObjects() - limit) {
		s.remove(s.l1, o)
	}
}
