package prefixstore

import (
	"context"
	"iter"
	"slices"
	"time"
)

const (
	// graceCycles is the number of collection cycles for which a chunk is retained after its last use. The delay is
	// needed because content can arrive before the chunk is cached, and because a report without token IDs can be in
	// flight (see Store.Needs).
	graceCycles = 2
	// omittedGraceCycles replaces graceCycles for a chunk whose token IDs this replica has omitted from a report. The
	// report can stay queued for minutes while the cluster has no leader.
	omittedGraceCycles = 30
	// importGrace is how long garbage collection pauses after each call to Store.Import. A snapshot's content is
	// imported before the snapshot's directory is installed, so the imported chunks do not appear to be in use yet.
	importGrace = 2 * time.Minute
)

// Collect runs one collection cycle. It marks the chunks that inUse yields, which must be all cached and pinned chunks.
// It then removes each chunk that has no children and whose retention period has expired (see removeIfUnused). Finally,
// it compacts sparse segments and rebuilds the fragment index if necessary.
//
// Collect does nothing while a snapshot is being imported (see Import), and returns early if ctx ends. Concurrent calls
// run one at a time.
func (s *Store) Collect(ctx context.Context, inUse iter.Seq[[]byte]) {
	s.collectMu.Lock()
	defer s.collectMu.Unlock()
	s.mu.Lock()
	skip := s.index.idLimit() == 1 || time.Since(s.lastImportAt) < importGrace
	if !skip {
		s.currentCycle++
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
			n.lastUsedCycle, n.omittedFromReport = s.currentCycle, false
		}
		s.mu.Unlock()
	}
	s.mu.Lock()
	s.lastMarkedCycle = s.currentCycle
	s.mu.Unlock()
	s.scan(&s.mu, func(id nodeID, _ *node) { s.removeIfUnused(id) }, func() bool { return ctx.Err() == nil })
	s.compact(ctx)
	s.refreshFragments(ctx)
}

// removeIfUnused removes the node id if it has no children and was last used more than graceCycles cycles ago, or more
// than omittedGraceCycles if node.omittedFromReport is set. After a removal, it applies the same rule to the parent.
// The caller holds Store.mu for writing.
func (s *Store) removeIfUnused(id nodeID) {
	for id != 0 {
		n := s.index.at(id)
		idle := s.currentCycle - n.lastUsedCycle
		if n.numChildren > 0 || idle <= graceCycles || n.omittedFromReport && idle <= omittedGraceCycles {
			return
		}
		if n.hasTokens() {
			s.counters.collected++
		}
		parent := n.parent
		s.dropTokens(id, n)
		s.index.remove(id)
		if parent != 0 {
			s.index.at(parent).numChildren--
		}
		id = parent
	}
}

// compact moves the token IDs out of segments that are less than half full and into the active segment, which frees the
// sparse segments. The file therefore needs at most about twice the size of the live token IDs. compact stops early if
// ctx ends or the disk falls behind.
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
		if m.id >= s.index.idLimit() || !s.index.at(m.id).hasTokens() || s.index.at(m.id).location != m.from {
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
		// Compaction may exceed the budget by a segment, because it frees more than it takes. Compaction stops if the
		// disk is behind, so that the backlog has room for new chunks.
		diskBehind := s.needsSegment(len(packed)) && len(s.backlog) >= minBacklogBytes/segmentSize/2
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
