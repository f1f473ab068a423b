package prefixstore

import (
	"context"
	"iter"
	"slices"
	"time"
)

const (
	// graceCycles is for how many collection cycles a chunk stays after its last use. Content can arrive before the
	// chunk is cached, and a report without token IDs can be in flight (see Needs).
	graceCycles = 2
	// omittedGraceCycles replaces graceCycles for a chunk whose token IDs this replica has omitted from a report. The
	// report can stay queued for minutes while the cluster has no leader.
	omittedGraceCycles = 30
	// importGrace is how long collection pauses for a snapshot that is being loaded. The snapshot's content arrives
	// before its placements are installed.
	importGrace = 2 * time.Minute
)

// Collect runs one collection cycle. inUse yields the hashes of all cached and pinned chunks. A chunk is removed if it
// has no children and has not been in use for more than graceCycles cycles. Sparse segments are then compacted.
func (s *Store) Collect(ctx context.Context, inUse iter.Seq[[]byte]) {
	s.collecting.Lock()
	defer s.collecting.Unlock()
	s.mu.Lock()
	skip := s.index.limit == 1 || time.Since(s.importing) < importGrace
	if !skip {
		s.cycle++
	}
	s.mu.Unlock()
	if skip {
		return
	}
	for hash := range inUse {
		if ctx.Err() != nil {
			return
		}
		s.mu.Lock()
		if _, n := s.index.find(hash); n != nil {
			n.usedIn, n.omitted = s.cycle, false
		}
		s.mu.Unlock()
	}
	s.mu.Lock()
	s.markedCycle = s.cycle
	s.mu.Unlock()
	s.scan(&s.mu, func(id nodeID, _ *node) { s.removeIfUnused(id) }, func() bool { return ctx.Err() == nil })
	s.compact(ctx)
	s.refreshFragments(ctx)
}

// removeIfUnused removes an unused leaf, and then its ancestors for as long as they become unused leaves.
func (s *Store) removeIfUnused(id nodeID) {
	for id != 0 {
		n := s.index.at(id)
		idle := s.cycle - n.usedIn
		if n.children > 0 || idle <= graceCycles || n.omitted && idle <= omittedGraceCycles {
			return
		}
		if n.hasTokens() {
			s.counters.collected++
		}
		parent := n.parent
		s.dropTokens(id, n)
		s.index.remove(id)
		if parent != 0 {
			s.index.at(parent).children--
		}
		id = parent
	}
}

// compact moves the token IDs out of segments that are less than half full, which frees those segments. The file
// therefore needs at most about twice the size of the live token IDs.
func (s *Store) compact(ctx context.Context) {
	type move struct {
		id   nodeID
		from location
	}
	var moves []move
	s.scan(s.mu.RLocker(), func(id nodeID, n *node) {
		if !n.hasTokens() {
			return
		}
		if segment := s.slots[n.slot]; segment != s.active && segment.liveBytes < segmentSize/2 {
			moves = append(moves, move{id, n.location})
		}
	}, nil)
	slices.SortFunc(moves, func(a, b move) int { return a.from.compare(b.from) })

	unmoved := func(m move) *node {
		if m.id >= s.index.limit || !s.index.at(m.id).hasTokens() || s.index.at(m.id).location != m.from {
			return nil
		}
		return s.index.at(m.id)
	}
	var packed []byte
	for _, m := range moves {
		s.mu.RLock()
		n := unmoved(m)
		if n == nil {
			s.mu.RUnlock()
			continue
		}
		ref, hash := s.refOf(n), s.index.hash(m.id)
		s.mu.RUnlock()
		var ok bool
		if packed, ok = ref.read(packed[:0]); !ok {
			s.dropIfUnmoved(hash, m.from)
			continue
		}

		s.mu.Lock()
		// Compaction may exceed the budget by a segment, because it frees more than it takes. It leaves the backlog
		// to new chunks if the disk is behind.
		diskBehind := s.needsSegment(len(packed)) && len(s.backlog) >= minBacklog/segmentSize/2
		if n = unmoved(m); n != nil && !diskBehind {
			n.location = s.appendTokens(packed)
			s.releaseTokens(m.from)
		}
		s.mu.Unlock()
		if diskBehind || ctx.Err() != nil {
			return
		}
	}
}

// Coverage counts the cached chunks whose content is known.
type Coverage struct {
	Cached     int64 // a chunk counts once for each model, tenant and block of ranks that has it
	WithTokens int64
	WithParent int64 // token IDs and a verified parent
}

// coverage counts the first limit chunks that cached yields.
func (s *Store) coverage(cached iter.Seq[[]byte], limit int64) (c Coverage) {
	for hash := range cached {
		if c.Cached == limit {
			break
		}
		c.Cached++
		s.mu.RLock()
		if _, n := s.index.find(hash); n != nil && n.hasTokens() {
			c.WithTokens++
			if n.parentKnown() {
				c.WithParent++
			}
		}
		s.mu.RUnlock()
	}
	return c
}
