package hitrate

import (
	"cmp"
	"math/bits"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// An MP server reports a chunk that it has loaded exactly like one that its engine has computed. This file sorts the
// stores by where the index had the chunk at the time:
//
//   - In the server's own L2 or in shared storage: it was loaded.
//   - Only on other servers: it was loaded or recomputed.
//   - Nowhere: it was loaded or computed.
//
// The server's count of loads decides the last two cases; see loads.go. Drains, warm-ups, moves and prefetches are all
// loads, so they need no special treatment. A copy on a server that is draining or gone is no missed opportunity,
// because a router could not have used it.

// tally counts stored keys. Each rank stands for an equal part of a chunk, so tallies add up to the same result however
// the reports of the ranks are divided among them.
type tally struct {
	keys       uint64                 // of all ranks and object groups, as servers count their loads
	firstGroup map[engineKind]float64 // the keys of object group 0; the other groups hold the same tokens
}

// count adds n chunks of a run.
func (t *tally) count(family *chunks.Family, run chunks.Run, n uint64) {
	keys := n * uint64(bits.OnesCount16(run.Ranks))
	t.keys += keys
	if keys > 0 && family.Group == 0 {
		t.addFirstGroup(kindOf(family), float64(keys))
	}
}

func (t *tally) addFirstGroup(kind engineKind, keys float64) {
	if t.firstGroup == nil {
		t.firstGroup = map[engineKind]float64{}
	}
	t.firstGroup[kind] += keys
}

func (t *tally) add(other tally) {
	t.keys += other.keys
	for kind, n := range other.firstGroup {
		t.addFirstGroup(kind, n)
	}
}

// split divides the tally into a part with at most the given number of keys, and the rest. Both have the same mix of
// models.
func (t tally) split(keys uint64) (part, rest tally) {
	switch {
	case keys >= t.keys:
		return t, tally{}
	case keys == 0:
		return tally{}, t
	}
	part.keys = keys
	rest.keys = t.keys - keys
	for kind, n := range t.firstGroup {
		part.addFirstGroup(kind, n*float64(part.keys)/float64(t.keys))
		rest.addFirstGroup(kind, n*float64(rest.keys)/float64(t.keys))
	}
	return part, rest
}

// stores counts the L1 stores of one server.
type stores struct {
	// canLoad is true if the server has P2P, or has been seen to use L2.
	canLoad bool
	// wroteL2 is true if the server has reported a store in L2.
	wroteL2 bool
	// fromStart is true if the counts begin with the first batch of the server's process.
	fromStart bool
	// firstSent and lastSent are the times of the first and last batch by the server's clock, or zero if unknown.
	firstSent, lastSent time.Time

	// fresh counts what no server held, and elsewhere what only other servers held.
	fresh, elsewhere tally
	// inStorage counts the keys that were in storage or on a draining peer.
	inStorage uint64
}

// storeWatcher classifies the L1 stores that the directory applies. It implements directory.StreamObserver.
type storeWatcher struct {
	directory *directory.Directory

	mu       sync.Mutex
	byServer map[string]*stores // since the server's last take
	found    chunks.Found       // scratch space
}

func newStoreWatcher(d *directory.Directory) *storeWatcher {
	return &storeWatcher{directory: d, byServer: map[string]*stores{}}
}

// Observes excludes the servers of multi-node engines, which store different data under the same keys.
func (w *storeWatcher) Observes(server string) bool { return !w.directory.MultiNode(server) }

func (w *storeWatcher) Deleted(string, chunks.Namespace, []byte) {}

func (w *storeWatcher) BatchApplied(b *directory.Batch, _ directory.StreamState) {
	isFirst := b.Seq == 1 && b.Part == 0
	isL1Store := b.Type == directory.Store && b.Tier == chunks.L1
	usesL2 := b.Type != directory.Config && b.Tier == chunks.L2
	if !isFirst && !isL1Store && !usesL2 {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.byServer[b.Instance]
	if s == nil || (isFirst && s.canLoad) { // The loads of the previous process can no longer be scraped.
		s = &stores{}
		w.byServer[b.Instance] = s
	}
	s.fromStart = s.fromStart || isFirst
	s.canLoad = s.canLoad || usesL2
	s.wroteL2 = s.wroteL2 || (usesL2 && b.Type == directory.Store)
	if !isL1Store {
		return
	}
	server, registered := w.directory.Server(b.Instance)
	if !registered {
		return
	}
	s.canLoad = s.canLoad || server.P2PURL != ""
	if b.Sent != 0 {
		s.lastSent = time.UnixMicro(int64(b.Sent))
		s.firstSent = cmp.Or(s.firstSent, s.lastSent)
	}
	for _, run := range b.Runs {
		family := &b.Families[run.Family]
		if isSerdeBuffer(family) {
			continue
		}
		fresh, elsewhere, inStorage := w.classify(&server, family, run)
		s.fresh.count(family, run, fresh)
		s.elsewhere.count(family, run, elsewhere)
		s.inStorage += inStorage * uint64(bits.OnesCount16(run.Ranks))
	}
}

// isSerdeBuffer reports whether keys name the temporary buffers in which a server encrypts or quantizes chunks for L2.
// LMCache reports them like chunks, with 16 random bytes appended to the chunk's hash of 8 or 32 bytes.
func isSerdeBuffer(family *chunks.Family) bool { return family.Width == 8+16 || family.Width == 32+16 }

// classify counts the chunks of a run by where they were before the server stored them in L1. The caller holds w.mu.
func (w *storeWatcher) classify(server *directory.Server, family *chunks.Family, run chunks.Run) (
	fresh, elsewhere, inStorage uint64) {
	const batchChunks = 64 // bounds the scratch space, since a chunk can have a copy on every server
	table := w.directory.Chunks()
	var lastHolder string // consecutive chunks usually have the same holder
	var routable bool
	isRoutable := func(holder string) bool {
		if holder != lastHolder {
			_, registered := w.directory.Server(holder)
			lastHolder = holder
			routable = registered && !w.directory.Draining(holder)
		}
		return routable
	}
	for hashes := run.Hashes; len(hashes) > 0 && family.Width > 0; {
		batch := hashes[:min(len(hashes), batchChunks*family.Width)]
		hashes = hashes[len(batch):]
		table.LookupUnsorted(*family, batch, &w.found)
		for i := range w.found.Chunks {
			var loadable bool  // the chunk was in the server's own L2 or in shared storage
			var onOthers bool  // it was on another server that routers can use
			var onLeaving bool // it was in the L1 of a server that is draining or gone
			for _, c := range w.found.Chunks[i].Copies {
				switch {
				case c.Ranks&run.Ranks == 0:
					// The copy is of other ranks.
				case c.Tier == chunks.L2 && (c.Shared || c.Instance == server.ID):
					loadable = true
				case c.Instance == server.ID || onOthers:
					// The copy is the server's own, or cannot change the result.
				case isRoutable(c.Instance):
					onOthers = true
				default:
					onLeaving = onLeaving || c.Tier == chunks.L1
				}
			}
			fromLeavingPeer := onLeaving && !onOthers && server.P2PURL != ""
			switch {
			case loadable, fromLeavingPeer:
				inStorage++
			case onOthers:
				elsewhere++
			default:
				fresh++
			}
		}
	}
	return fresh, elsewhere, inStorage
}

// take returns the stores of a server since the last call.
func (w *storeWatcher) take(server string) *stores {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := cmp.Or(w.byServer[server], &stores{})
	w.byServer[server] = &stores{canLoad: s.canLoad}
	return s
}

// putBack undoes a take.
func (w *storeWatcher) putBack(server string, s *stores) {
	w.mu.Lock()
	defer w.mu.Unlock()
	later := cmp.Or(w.byServer[server], &stores{})
	if later.fromStart && s.canLoad {
		return // The loads of the previous process can no longer be scraped.
	}
	s.canLoad = s.canLoad || later.canLoad
	s.fromStart = s.fromStart || later.fromStart
	s.firstSent = cmp.Or(s.firstSent, later.firstSent)
	s.lastSent = cmp.Or(later.lastSent, s.lastSent)
	s.wroteL2 = s.wroteL2 || later.wroteL2
	s.fresh.add(later.fresh)
	s.elsewhere.add(later.elsewhere)
	s.inStorage += later.inStorage
	w.byServer[server] = s
}

// canLoad reports whether a server has P2P, or has been seen to use L2.
func (w *storeWatcher) canLoad(server string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.byServer[server]
	return s != nil && s.canLoad
}

// retain discards the stores of servers that are not registered.
func (w *storeWatcher) retain() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for id := range w.byServer {
		if _, registered := w.directory.Server(id); !registered {
			delete(w.byServer, id)
		}
	}
}
