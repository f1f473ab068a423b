package mpmodel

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
	// localLookupLoad is a lookupLoad that takes nothing from peers.
	localLookupLoad
)

// load brings a prompt into L1 from L2 and from peers. LMCache uses one mechanism for engine lookups and prefetches.
type load struct {
	kind      loadKind
	prompt    Prompt
	locked    []*entry  // by index in prompt.Parts: the L1 entry on which the load holds a read lock, or nil
	fetches   []fetch   // objects for which the load has reserved L1 memory
	startsAt  time.Time // when the prefetch thread has finished the lookup phase
	transfers []*transfer
}

// fetch is the transfer of one object into L1.
type fetch struct {
	index    int     // in prompt.Parts
	peer     *Server // the source, or nil for the server's own L2
	source   *entry
	transfer *transfer // nil for L2
}

func (l *load) isLocked(index int) bool { return l.locked[index] != nil }

// startLoad locks the objects that L1 has, finds sources for the others, and reserves memory for them. If the missing
// objects do not fit, none of them is fetched. The caller must call admit later.
func (s *Server) startLoad(prompt Prompt, kind loadKind) *load {
	// Lock the parts that are in L1, and look for the others in L2.
	l := &load{kind: kind, prompt: prompt, locked: make([]*entry, len(prompt.Parts))}
	sources := make([]fetch, len(prompt.Parts))
	for i, p := range prompt.Parts {
		if resident := s.l1.entries[p.Object]; resident != nil {
			resident.readLocks++
			l.locked[i] = resident
		} else {
			sources[i] = fetch{index: i, source: s.l2.entries[p.Object]}
		}
	}

	// Ask the peers for the parts that still have no source.
	missed := prompt.usableChunks(l.isLocked) < len(prompt.Chunks)
	l.startsAt = s.awaitPrefetchThread(missed)
	if missed && kind != localLookupLoad {
		for _, peer := range s.peers {
			for i, offer := range peer.lookupForPeer(s.now, prompt.Parts) {
				if offer != nil && l.locked[i] == nil && sources[i].source == nil {
					sources[i] = fetch{index: i, peer: peer.Server, source: offer}
				}
			}
		}
	}

	// A prefetch fetches every part that has a source. A lookup fetches only those that the engine will read.
	usable := prompt.usableChunks(func(i int) bool { return l.locked[i] != nil || sources[i].source != nil })
	for i, f := range sources {
		if f.source != nil && (kind == prefetchLoad || prompt.readsPart(usable, i)) {
			l.fetches = append(l.fetches, f)
		}
	}
	if !s.fits(len(l.fetches)) {
		l.fetches = nil
	}
	for _, f := range l.fetches {
		s.staged[prompt.Parts[f.index].Object]++
	}
	s.stagedCount += len(l.fetches)
	s.counters.Fetches += len(l.fetches)
	s.startTransfers(l)
	return l
}

// startTransfers starts one transfer from each peer that the load needs.
func (s *Server) startTransfers(l *load) {
	for i := range l.fetches {
		f := &l.fetches[i]
		if f.peer == nil {
			continue
		}
		n := slices.IndexFunc(l.transfers, func(t *transfer) bool { return t.from == f.peer })
		if n < 0 {
			n = len(l.transfers)
			t := &transfer{from: f.peer, startsAt: l.startsAt, deadline: l.startsAt.Add(s.cfg.LoadTimeout)}
			l.transfers = append(l.transfers, t)
		}
		f.transfer = l.transfers[n]
		f.transfer.locked = append(f.transfer.locked, f.source)
	}
	for _, t := range l.transfers {
		if l.kind != prefetchLoad {
			t.startsAt = s.now
		}
		t.from.send(t, l.kind == prefetchLoad)
	}
}

// ended reports whether all transfers of a load have succeeded or failed.
func (l *load) ended(now time.Time) bool {
	return !l.startsAt.After(now) && !slices.ContainsFunc(l.transfers, func(t *transfer) bool {
		t.from.link.advance(now)
		return t.endsAt().After(now)
	})
}

// admit adds the objects that a load has fetched to L1, with a read lock that the load keeps until unlockLoad.
func (s *Server) admit(l *load) {
	for _, t := range l.transfers {
		if !t.succeeded() && !t.cut {
			s.counters.LoadTimeouts++
		}
	}
	s.stagedCount -= len(l.fetches)
	var readFromL2 []Part
	for _, f := range l.fetches {
		p := l.prompt.Parts[f.index]
		s.staged[p.Object]--
		if s.staged[p.Object] == 0 {
			delete(s.staged, p.Object)
		}
		if f.transfer == nil {
			readFromL2 = append(readFromL2, p)
		} else if !f.transfer.succeeded() {
			continue
		}
		// Another writer may have been faster. Its object stays, even if that object is temporary.
		e := s.l1.entries[p.Object]
		if e == nil {
			e = s.add(s.l1, p, f.source.shard, l.kind != prefetchLoad && !s.cfg.RetainLookups)
			if e.temporary {
				s.counters.TemporaryCopies++
			}
		}
		e.readLocks++
		l.locked[f.index] = e
	}
	s.access(s.l2, readFromL2)
}

// unlockLoad releases all read locks of a load.
func (s *Server) unlockLoad(l *load) {
	for i := range l.locked {
		s.unlockPart(l, i)
	}
}

func (s *Server) unlockPart(l *load, index int) {
	if e := l.locked[index]; e != nil {
		l.locked[index] = nil
		s.unlock(e)
	}
}
