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
	// nodesPerCheck is the number of nodes whose token IDs each collection cycle verifies.
	nodesPerCheck = 2048
)

// Collect runs one collection cycle. It marks the chunks that inUse yields, which must be all cached and pinned chunks.
// It then removes each chunk that has no children and whose retention period has expired. Finally, it compacts
// sparse segments, rebuilds the fragment index if necessary, and verifies a part of the file.
//
// Collect does nothing while a snapshot is being imported (see Import), and returns early if ctx ends. Concurrent calls
// run one at a time.
func (s *Store) Collect(ctx context.Context, inUse iter.Seq[[]byte]) {
	if s.beginCollecting(ctx) != nil {
		return
	}
	defer s.endCollecting()
	s.mu.RLock()
	skip := s.index.idLimit() == 1 || s.isImporting()
	s.mu.RUnlock()
	if skip || s.mark(ctx, inUse) != nil {
		return
	}
	s.sweep(ctx, func(n *node, idleCycles uint32) bool {
		return idleCycles > graceCycles && !n.awaitsReport(idleCycles)
	})
	s.compact(ctx)
	s.refreshFragments(ctx)
	s.checkFile()
}

// beginCollecting acquires Store.collecting, which an erasure holds for seconds, unless ctx ends first.
func (s *Store) beginCollecting(ctx context.Context) error {
	select {
	case s.collecting <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *Store) endCollecting() { <-s.collecting }

// awaitsReport reports whether a report without the chunk's token IDs may still be queued.
func (n *node) awaitsReport(idleCycles uint32) bool {
	return n.omittedFromReport && idleCycles <= omittedGraceCycles
}

// isImporting reports whether chunks may be stored for a state that is not installed yet. The caller holds Store.mu.
func (s *Store) isImporting() bool { return time.Since(s.lastImportAt) < importGrace }

// mark starts a collection cycle, and marks the chunks that inUse yields. The caller holds collecting.
func (s *Store) mark(ctx context.Context, inUse iter.Seq[[]byte]) error {
	s.mu.Lock()
	s.currentCycle++
	s.rejectedEnds.expire(s.currentCycle)
	s.mu.Unlock()
	var cursor nodeID
	for hash := range inUse {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		s.mu.Lock()
		if _, n := s.index.findNear(hash, &cursor); n != nil {
			n.lastUsedCycle = s.currentCycle
			n.omittedFromReport = false
		}
		s.mu.Unlock()
	}
	s.mu.Lock()
	s.lastMarkedCycle = s.currentCycle
	s.mu.Unlock()
	return nil
}

// sweep removes each node that has no children and whose retention period has expired. After a removal, it applies the
// same rule to the parent. idleCycles is the number of cycles since the node's last use. The caller holds collecting.
func (s *Store) sweep(ctx context.Context, expired func(n *node, idleCycles uint32) bool) {
	s.scan(&s.mu, func(id nodeID, _ *node) {
		for id != 0 {
			n := s.index.at(id)
			if n.numChildren > 0 || !expired(n, s.currentCycle-n.lastUsedCycle) {
				return
			}
			parent := n.parent
			s.forget(id, n)
			if parent != 0 {
				s.index.at(parent).numChildren--
			}
			id = parent
		}
	}, func() bool { return ctx.Err() == nil })
}

// checkFile verifies the token IDs of the next nodesPerCheck nodes. Local snapshots do not read the file, so damage to
// a chunk that nobody asks for could otherwise go unnoticed until the peers have lost their copies too. The caller
// holds collecting.
func (s *Store) checkFile() {
	var hash, packed []byte
	for range nodesPerCheck {
		s.mu.RLock()
		s.checkCursor++
		if s.checkCursor >= s.index.idLimit() {
			s.checkCursor = 0
			s.mu.RUnlock()
			return
		}
		hash = hash[:0]
		if n := s.index.at(s.checkCursor); n.hasTokens() && s.byID[n.segment].data == nil {
			hash = append(hash, s.index.borrowHash(s.checkCursor)...)
		}
		s.mu.RUnlock()
		if len(hash) > 0 {
			packed, _, _ = s.AppendPacked(packed[:0], hash) // This drops damaged token IDs.
		}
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
		if segment := s.byID[n.segment]; segment != s.active && segment.liveBytes < segmentSize/2 {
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
		ref := s.refOf(n)
		hash := s.index.hash(m.id)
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
		n = unmoved(m)
		if n != nil && !diskBehind {
			n.location = s.appendTokens(packed)
			s.releaseTokens(m.from)
		}
		s.mu.Unlock()
		if diskBehind || ctx.Err() != nil {
			return
		}
	}
}
