package prefixstore

import (
	"bytes"
	"cmp"
	"context"
	"slices"
)

// An orphan is a stored chunk whose parent is unknown. Reports below format level 4 carry no parents, and a Resolver
// gives up after a few candidates. Each replica then searches all chunks that end where the orphan begins. No pair of
// an orphan and a candidate is hashed twice, so an orphan whose parent never arrives costs little.

// orphan records the progress of the search for a chunk's parent.
type orphan struct {
	previous nodeID // the chunk that was stored just before, which is the most likely parent
	started  bool   // previous and the beginning of a prompt have been tried
	triedTo  uint64 // all candidates with node.linkedAt up to this value have been tried
}

// searchMark identifies the state of the store for which a search has nothing left to try.
type searchMark struct{ links, orphansAdded uint64 }

// candidate is a possible parent.
type candidate struct {
	id       nodeID
	linkedAt uint64
}

// orphanSearch is one pass over all orphans.
type orphanSearch struct {
	*Store
	verifier
	// byEnd lists the chunks with a known parent by the offset at which they end, in the order of node.linkedAt. It is
	// built on first use, and only for offsets at which orphans begin.
	byEnd map[int64][]candidate
	// knownTo is the value of Store.links up to which byEnd is complete.
	knownTo uint64
	parent  []byte
}

// ResolveOrphans searches for the unknown parents until it has tried all candidates or ctx ends. It keeps its progress,
// and returns at once if nothing has changed since the last complete search.
func (s *Store) ResolveOrphans(ctx context.Context) {
	select {
	case s.resolving <- struct{}{}:
		defer func() { <-s.resolving }()
	case <-ctx.Done():
		return
	}
	for ctx.Err() == nil {
		s.mu.RLock()
		mark, none := searchMark{s.links, s.counters.orphansAdded}, len(s.orphans) == 0
		s.mu.RUnlock()
		search := orphanSearch{Store: s, verifier: s.newVerifier()}
		if none || mark == s.searched || search.verifier.hash == nil {
			return
		}
		found := search.run(ctx)
		if ctx.Err() == nil && !found {
			s.searched = mark
			return
		}
	}
}

type pendingOrphan struct {
	id     nodeID
	offset int64
}

// run tries each orphan once, and reports whether it found any parent.
func (p *orphanSearch) run(ctx context.Context) (found bool) {
	var pending []pendingOrphan
	p.scan(p.mu.RLocker(), func(id nodeID, n *node) {
		if n.hasTokens() && !n.parentKnown() {
			pending = append(pending, pendingOrphan{id, n.offset})
		}
	}, nil)

	// The cheap guesses come first. Most orphans need nothing else.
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

// load reads the token IDs of an orphan into the verifier, and returns its hash. It returns nil if the chunk is no
// longer an orphan, or if wanted returns false.
func (p *orphanSearch) load(id nodeID, wanted func(orphan) bool) (hash []byte, state orphan) {
	p.mu.RLock()
	state, ok := p.orphans[id]
	if ok = ok && wanted(state); ok {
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

// tryParent reports whether a node is the parent of the loaded orphan. With leaves true, it tries the node only if the
// node has no children, and otherwise only if it has some.
func (p *orphanSearch) tryParent(hash []byte, id nodeID, leaves bool) bool {
	p.mu.RLock()
	p.parent = p.parent[:0]
	if id != 0 && id < p.index.limit && (p.index.at(id).children == 0) == leaves {
		p.parent = append(p.parent, p.index.borrowHash(id)...)
	}
	p.mu.RUnlock()
	return len(p.parent) > 0 && p.follows(hash, p.parent)
}

func (p *orphanSearch) tryLikelyParents(id nodeID) bool {
	hash, state := p.load(id, func(o orphan) bool { return !o.started })
	if hash == nil {
		return false
	}
	if p.tryParent(hash, state.previous, true) || p.tryParent(hash, state.previous, false) {
		return p.adopt(id, hash, p.parent)
	}
	if p.follows(hash, nil) {
		return p.adopt(id, hash, nil)
	}
	p.update(id, hash, func(o *orphan) { o.started = true })
	return false
}

func (p *orphanSearch) listCandidates(pending []pendingOrphan) {
	p.byEnd = map[int64][]candidate{}
	for _, o := range pending {
		p.byEnd[o.offset] = nil
	}
	p.mu.RLock()
	p.knownTo = p.links
	p.mu.RUnlock()
	p.scan(p.mu.RLocker(), func(id nodeID, n *node) { p.addCandidate(id, n) }, nil)
	for _, list := range p.byEnd {
		slices.SortFunc(list, func(a, b candidate) int { return cmp.Compare(a.linkedAt, b.linkedAt) })
	}
}

func (p *orphanSearch) addCandidate(id nodeID, n *node) {
	if list, wanted := p.byEnd[n.end()]; wanted && n.parentKnown() {
		p.byEnd[n.end()] = append(list, candidate{id, n.linkedAt})
	}
}

// tryCandidates tries the candidates that an orphan has not been tried with, the most recent first. Leaves come before
// inner nodes, because most chunks continue a conversation at its end.
func (p *orphanSearch) tryCandidates(ctx context.Context, o pendingOrphan) bool {
	list := p.byEnd[o.offset]
	hash, state := p.load(o.id, func(o orphan) bool { return len(list) > 0 && list[len(list)-1].linkedAt > o.triedTo })
	if hash == nil {
		return false
	}
	for _, leaves := range []bool{true, false} {
		for i := len(list) - 1; i >= 0 && list[i].linkedAt > state.triedTo; i-- {
			if p.tryParent(hash, list[i].id, leaves) {
				return p.adopt(o.id, hash, p.parent)
			}
			if i%4096 == 4095 && ctx.Err() == context.Canceled {
				return false // A deadline lets this orphan finish, or a long list would never be completed.
			}
		}
	}
	p.update(o.id, hash, func(o *orphan) { o.triedTo = p.knownTo })
	return false
}

// isOrphan reports whether a node is still the orphan with this hash. The caller holds mu.
func (p *orphanSearch) isOrphan(id nodeID, hash []byte) bool {
	_, ok := p.orphans[id]
	return ok && bytes.Equal(p.index.borrowHash(id), hash)
}

func (p *orphanSearch) update(id nodeID, hash []byte, change func(*orphan)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isOrphan(id, hash) {
		state := p.orphans[id]
		change(&state)
		p.orphans[id] = state
	}
}

// adopt records a verified parent, and makes the former orphan a candidate for others.
func (p *orphanSearch) adopt(id nodeID, hash, parent []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.isOrphan(id, hash) {
		return false
	}
	n := p.index.at(id)
	if p.link(id, n, parent); !n.parentKnown() {
		return false
	}
	if p.links == p.knownTo+1 {
		p.knownTo++
	}
	p.addCandidate(id, n)
	p.notify(hash)
	return true
}
