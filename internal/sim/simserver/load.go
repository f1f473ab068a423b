package simserver

import (
	"slices"
	"time"
)

// loadKind selects the rules by which a load brings a prompt into L1.
type loadKind int

const (
	// prefetchLoad fetches every object that is available, and keeps what it fetches.
	prefetchLoad loadKind = iota
	// lookupLoad fetches the longest available prefix for an engine, as temporary copies.
	lookupLoad
	// localLookupLoad is a lookupLoad that does not query peers.
	localLookupLoad
)

// load brings a prompt into L1 from L2 and from peers. LMCache uses one mechanism for engine lookups and prefetches.
type load struct {
	kind          loadKind
	parts         []part // the requested objects, chunk by chunk
	partsPerChunk int
	locked        []*entry // by index in parts: the L1 entry on which the load holds a read lock, or nil
	fetches       []fetch  // objects for which the load has reserved L1 memory
	completesAt   time.Time
}

// fetch is the transfer of one object into L1.
type fetch struct {
	index int     // in load.parts
	peer  *Server // the source, or nil for the server's own L2
	shard int
}

// startLoad locks the objects that L1 has, finds sources for the others, and reserves memory for them. If the missing
// objects do not fit, none of them is fetched. The caller must not hold mu, and must call completeLoad later.
func (e *Engine) startLoad(parts []part, kind loadKind) *load {
	s := e.server
	l := &load{
		kind:          kind,
		parts:         parts,
		partsPerChunk: e.partsPerChunk(),
		locked:        make([]*entry, len(parts)),
		completesAt:   s.opts.Clock.Now(),
	}
	sources := make([]*fetch, len(parts))

	s.mu.Lock()
	s.advance()
	for i, p := range parts {
		if resident := s.l1.entries[p.object]; resident != nil {
			resident.readLocks++
			l.locked[i] = resident
		} else if stored := s.l2.entries[p.object]; stored != nil {
			sources[i] = &fetch{index: i, shard: stored.shard}
		}
	}
	s.mu.Unlock()

	if kind != localLookupLoad && slices.Contains(l.locked, nil) {
		for _, peer := range s.attachedPeers() {
			for _, offer := range peer.lookupForPeer(parts) {
				if l.locked[offer.index] == nil && sources[offer.index] == nil {
					sources[offer.index] = &offer
				}
			}
		}
	}
	l.plan(sources)

	s.mu.Lock()
	if !s.fits(len(l.fetches)) {
		l.fetches = nil
	}
	for _, f := range l.fetches {
		s.staged[parts[f.index].object]++
	}
	s.stagedCount += len(l.fetches)
	s.mu.Unlock()

	l.startTransfers()
	return l
}

// plan selects the objects to fetch. A lookup stops at the first chunk that is incomplete.
func (l *load) plan(sources []*fetch) {
	end := len(sources)
	if l.kind != prefetchLoad {
		end = 0
		for end < len(sources) && (l.locked[end] != nil || sources[end] != nil) {
			end++
		}
		end -= end % l.partsPerChunk
	}
	for _, source := range sources[:end] {
		if source != nil {
			l.fetches = append(l.fetches, *source)
		}
	}
}

// startTransfers has the peers send their objects, and sets the completion time of the load.
func (l *load) startTransfers() {
	byPeer := map[*Server][]object{}
	for _, f := range l.fetches {
		if f.peer != nil {
			byPeer[f.peer] = append(byPeer[f.peer], l.parts[f.index].object)
		}
	}
	for peer, objects := range byPeer {
		doneAt := peer.sendToPeer(objects, l.kind == prefetchLoad)
		if doneAt.After(l.completesAt) {
			l.completesAt = doneAt
		}
	}
}

// completeLoad admits the fetched objects to L1 and returns the hits, which are the objects of all complete chunks
// (for a lookup, of the leading ones). The load keeps its read locks until unlockLoad. The caller holds mu.
func (s *Server) completeLoad(l *load) (hits []part) {
	s.stagedCount -= len(l.fetches)
	var readFromL2 []part
	for _, f := range l.fetches {
		p := l.parts[f.index]
		s.staged[p.object]--
		if s.staged[p.object] == 0 {
			delete(s.staged, p.object)
		}
		if f.peer == nil {
			readFromL2 = append(readFromL2, p)
		} else if f.peer.ended.Load() {
			continue
		}
		// Another writer may have been faster. Its object stays, even if that object is temporary.
		e := s.l1.entries[p.object]
		if e == nil {
			e = s.l1.add(p.object, f.shard)
			e.temporary = l.kind != prefetchLoad && !s.opts.RetainLookups
			if e.temporary {
				s.stats.TemporaryCopies++
			}
			s.reports.store(s, s.l1, p.object, p.chunk)
		}
		e.readLocks++
		l.locked[f.index] = e
	}
	s.access(s.l2, readFromL2)

	for start := 0; start < len(l.parts); start += l.partsPerChunk {
		end := start + l.partsPerChunk
		if !slices.Contains(l.locked[start:end], nil) {
			hits = append(hits, l.parts[start:end]...)
		} else if l.kind != prefetchLoad {
			break
		}
	}
	s.access(s.l1, hits)
	return hits
}

// unlockLoad releases the load's read locks on the objects from index start on. The caller holds mu.
func (s *Server) unlockLoad(l *load, start int) {
	held := slices.DeleteFunc(slices.Clone(l.locked[start:]), func(e *entry) bool { return e == nil })
	clear(l.locked[start:])
	s.unlock(held)
}
