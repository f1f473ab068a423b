package prefixstore

import (
	"bytes"
	"cmp"
	"context"
	"slices"
)

// An orphan is a stored chunk whose parent is unknown. A Resolver gives up after a few candidates, and data from
// below format level 4 has no parents. Each replica then searches all chunks that end where the orphan begins. No pair
// of an orphan and a candidate is hashed twice, so an orphan whose parent never arrives costs little.

// orphan records the progress of the search for a chunk's parent.
type orphan struct {
	// likelyParent is the first node to try as the parent, or 0. It is the node that put changed just before the
	// orphan, or the orphan's former parent if the token IDs were replaced after damage.
	likelyParent nodeID
	// triedLikelyParents is true once likelyParent and the empty parent have both been ruled out.
	triedLikelyParents bool
	// triedUpToClock is a value of the logical clock Store.linkClock. All candidates whose node.linkedAt is at most
	// this value have been ruled out, so later searches try only chunks that were linked afterwards.
	triedUpToClock uint64
}

// searchVersion is a pair of counters that changes whenever a search for parents may have new work: a chunk was linked
// and became a candidate, or an orphan was added.
type searchVersion struct {
	// linkClock is the value of Store.linkClock.
	linkClock uint64
	// orphansAdded is the value of counters.orphansAdded.
	orphansAdded uint64
}

// candidate is a possible parent of an orphan: a linked chunk that ends at the offset at which the orphan begins.
type candidate struct {
	// id is the candidate's node.
	id nodeID
	// linkedAt is a copy of node.linkedAt, so that candidates can be sorted and skipped without holding Store.mu.
	linkedAt uint64
}

// orphanSearch holds the state of one pass over all orphans. Its methods acquire Store.mu themselves, unless their
// comments state otherwise.
type orphanSearch struct {
	// Store is the store that is searched.
	*Store
	// verifier holds the token IDs of the current orphan, which loadOrphan sets.
	verifier
	// candidatesByEnd maps a token offset to the candidates that end at that offset, in ascending order of linkedAt. It
	// is nil until listCandidates runs, and has keys only for offsets at which orphans begin.
	candidatesByEnd map[int64][]candidate
	// completeUpToClock is a value of the logical clock Store.linkClock. candidatesByEnd contains every candidate whose
	// node.linkedAt is at most this value.
	completeUpToClock uint64
	// parentHash is the output of tryParent: the hash of the node that was tried last. The buffer is reused.
	parentHash []byte
}

// ResolveOrphans searches for the parents of all orphans, and links each orphan whose parent it verifies by hash. It
// returns when a complete pass finds no parent, or when ctx ends. The next call skips the candidates that were ruled
// out. Concurrent calls run one at a time.
//
// ResolveOrphans does not search if the store has no hash function, or if no chunk was linked and no orphan was added
// since the last complete search.
func (s *Store) ResolveOrphans(ctx context.Context) {
	select {
	case s.searchSemaphore <- struct{}{}:
		defer func() { <-s.searchSemaphore }()
	case <-ctx.Done():
		return
	}
	for ctx.Err() == nil {
		s.mu.RLock()
		version := searchVersion{linkClock: s.linkClock, orphansAdded: s.counters.orphansAdded}
		noOrphans := len(s.orphans) == 0
		s.mu.RUnlock()
		search := orphanSearch{Store: s, verifier: s.newVerifier()}
		if noOrphans || version == s.exhaustedVersion || search.verifier.hash == nil {
			return
		}
		found := search.run(ctx)
		if ctx.Err() == nil && !found {
			s.exhaustedVersion = version
			return
		}
	}
}

// pendingOrphan is an orphan that the current pass has yet to resolve.
type pendingOrphan struct {
	// id is the orphan's node.
	id nodeID
	// offset is a copy of node.offset, the offset at which the orphan's parent must end.
	offset int64
}

// run makes one pass over all orphans, and reports whether it linked any. It first tries the likely parents of each
// orphan, and then all candidates of the remaining orphans. It returns early if ctx ends.
func (p *orphanSearch) run(ctx context.Context) (found bool) {
	var pending []pendingOrphan
	p.scan(p.mu.RLocker(), func(id nodeID, n *node) {
		if n.hasTokens() && !n.parentKnown() {
			pending = append(pending, pendingOrphan{id, n.offset})
		}
	}, nil)

	// Try the likely parents first, which resolves most orphans. Only orphans with a positive offset have candidates.
	pending = slices.DeleteFunc(pending, func(o pendingOrphan) bool {
		linked := ctx.Err() == nil && p.tryLikelyParents(o.id)
		found = found || linked
		return linked || o.offset <= 0
	})
	if len(pending) == 0 || ctx.Err() != nil {
		return found
	}

	// Orphans near the beginning of their prompts come first, because they may be the parents of the others.
	slices.SortStableFunc(pending, func(a, b pendingOrphan) int { return cmp.Compare(a.offset, b.offset) })
	p.listCandidates(pending)
	for _, o := range pending {
		if ctx.Err() != nil {
			break
		}
		found = p.tryCandidates(ctx, o) || found
	}
	return found
}

// loadOrphan reads the token IDs of an orphan into the verifier, and returns the orphan's hash and search progress.
// hash is nil if the node is no longer an orphan, if wanted returns false for the progress, or if the token IDs cannot
// be read. wanted is called with Store.mu held, and lets the caller avoid an unnecessary disk read.
func (p *orphanSearch) loadOrphan(id nodeID, wanted func(orphan) bool) (hash []byte, state orphan) {
	p.mu.RLock()
	state, ok := p.orphans[id]
	ok = ok && wanted(state)
	if ok {
		hash = p.index.hash(id)
	}
	p.mu.RUnlock()
	if ok {
		p.tokens, ok = p.AppendTokens(p.tokens[:0], hash)
	}
	if !ok {
		return nil, state
	}
	return hash, state
}

// tryParent reports whether the node id is the parent of the loaded orphan, whose hash is given. If the result is true,
// p.parentHash holds the parent's hash until the next call.
//
// If wantLeaf is true, only a node without children is tried, and otherwise only a node with children. For any other
// node, tryParent returns false without hashing.
func (p *orphanSearch) tryParent(hash []byte, id nodeID, wantLeaf bool) bool {
	p.mu.RLock()
	p.parentHash = p.parentHash[:0]
	if id != 0 && id < p.index.idLimit() && (p.index.at(id).numChildren == 0) == wantLeaf {
		p.parentHash = append(p.parentHash, p.index.borrowHash(id)...)
	}
	p.mu.RUnlock()
	return len(p.parentHash) > 0 && p.isChildOf(hash, p.parentHash)
}

// tryLikelyParents tries orphan.likelyParent and then the empty parent for the orphan id, and reports whether it linked
// the orphan. If neither matches, it sets orphan.triedLikelyParents, so that later passes skip this step.
func (p *orphanSearch) tryLikelyParents(id nodeID) bool {
	hash, state := p.loadOrphan(id, func(o orphan) bool { return !o.triedLikelyParents })
	if hash == nil {
		return false
	}
	if p.tryParent(hash, state.likelyParent, true) || p.tryParent(hash, state.likelyParent, false) {
		return p.recordParent(id, hash, p.parentHash)
	}
	if p.isChildOf(hash, nil) {
		return p.recordParent(id, hash, nil)
	}
	p.updateProgress(id, hash, func(o *orphan) { o.triedLikelyParents = true })
	return false
}

// listCandidates scans the index to build candidatesByEnd for the offsets at which the pending orphans begin. It sets
// completeUpToClock to the value of the link clock before the scan.
func (p *orphanSearch) listCandidates(pending []pendingOrphan) {
	p.candidatesByEnd = map[int64][]candidate{}
	for _, o := range pending {
		p.candidatesByEnd[o.offset] = nil
	}
	p.mu.RLock()
	p.completeUpToClock = p.linkClock
	p.mu.RUnlock()
	p.scan(p.mu.RLocker(), func(id nodeID, n *node) { p.addCandidate(id, n) }, nil)
	for _, list := range p.candidatesByEnd {
		slices.SortFunc(list, func(a, b candidate) int { return cmp.Compare(a.linkedAt, b.linkedAt) })
	}
}

// addCandidate appends node n, whose ID is id, to candidatesByEnd if the node is linked and ends at an offset at which
// a pending orphan begins. The caller holds Store.mu.
func (p *orphanSearch) addCandidate(id nodeID, n *node) {
	if list, wanted := p.candidatesByEnd[n.endOffset()]; wanted && n.parentKnown() {
		p.candidatesByEnd[n.endOffset()] = append(list, candidate{id, n.linkedAt})
	}
}

// tryCandidates tries the candidates that have not been ruled out for an orphan, and reports whether it linked the
// orphan. If no candidate matches, it advances orphan.triedUpToClock. Leaves are tried before inner nodes, because most
// chunks continue a conversation at its end. Within each group, the most recently linked candidate comes first.
//
// tryCandidates stops early if ctx is canceled, but ignores an expired deadline. Otherwise, a list that takes longer
// than one time slice would never be completed.
func (p *orphanSearch) tryCandidates(ctx context.Context, o pendingOrphan) bool {
	list := p.candidatesByEnd[o.offset]
	hash, state := p.loadOrphan(o.id, func(o orphan) bool {
		return len(list) > 0 && list[len(list)-1].linkedAt > o.triedUpToClock
	})
	if hash == nil {
		return false
	}
	for _, wantLeaf := range []bool{true, false} {
		for i := len(list) - 1; i >= 0 && list[i].linkedAt > state.triedUpToClock; i-- {
			if p.tryParent(hash, list[i].id, wantLeaf) {
				return p.recordParent(o.id, hash, p.parentHash)
			}
			if i%4096 == 4095 && ctx.Err() == context.Canceled {
				return false
			}
		}
	}
	p.updateProgress(o.id, hash, func(o *orphan) { o.triedUpToClock = p.completeUpToClock })
	return false
}

// isOrphan reports whether the node id is still an orphan with the given hash. The node may have been linked, or
// removed and reused, while the lock was released. The caller holds Store.mu.
func (p *orphanSearch) isOrphan(id nodeID, hash []byte) bool {
	_, ok := p.orphans[id]
	return ok && bytes.Equal(p.index.borrowHash(id), hash)
}

// updateProgress applies change to the search progress of the node id, if that node is still an orphan with the given
// hash.
func (p *orphanSearch) updateProgress(id nodeID, hash []byte, change func(*orphan)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isOrphan(id, hash) {
		state := p.orphans[id]
		change(&state)
		p.orphans[id] = state
	}
}

// recordParent links the orphan with the given ID and hash to a verified parent, makes the former orphan a candidate
// for other orphans, and notifies the watchers. It returns false if the node is no longer that orphan, or if the link
// would make the node its own ancestor. It advances completeUpToClock only if no other goroutine has linked a chunk in
// the meantime.
func (p *orphanSearch) recordParent(id nodeID, hash, parent []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.isOrphan(id, hash) {
		return false
	}
	n := p.index.at(id)
	p.link(id, n, parent)
	if !n.parentKnown() {
		return false
	}
	if p.linkClock == p.completeUpToClock+1 {
		p.completeUpToClock++
	}
	p.addCandidate(id, n)
	p.notify(hash)
	return true
}
