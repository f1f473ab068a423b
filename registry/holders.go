package registry

import (
	"cmp"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/internal/order"
	"github.com/kvctrl/kvctrl/registry/index"
)

// This file has the lock-free lookups, except for the prefix search in search.go.

// Hit is an instance that holds a prefix of a prompt.
type Hit struct {
	Instance string
	Location string
	Chunks   int  // contiguous from chunk 0, held by every rank that stores anything
	InMemory int  // like Chunks, but in CPULocation alone
	Suspect  bool // a rank of the instance has been silent for too long
	Lossy    bool // on some rank, a chunk is known only from streams that have lost events
	// Compressed is true if the instance may hold a compressed chunk of the prompt. FlagCompressed sets it.
	Compressed bool
	// QuietSince is the engine's last-seen time if that is more than a minute ago, and otherwise 0. Without heartbeats,
	// such an engine may be idle or gone.
	QuietSince Micros
	Order      uint64 // the instance's position in registration order; larger is later
}

// CanServe reports whether a router may send the prompt to the instance for the sake of its cache.
func (h *Hit) CanServe() bool { return !h.Suspect && !h.Compressed }

// P2PHit is the result of P2PLookup: the best peer and the length of its prefix.
type P2PHit struct {
	Instance    string
	Location    string
	Chunks      int
	PeerInitURL string
}

// P2PLookup finds the peer that can best serve the beginning of a prompt to requester: one
// location of one worker of another instance, with a peer address. It returns false when
// there is none.
//
// A suspect worker is never returned, because the requester would block on it. Nor is one that may have
// compressed any of the chunks. Otherwise it
// prefers, in this order: the requester's own rank (another rank's chunks belong to other
// heads, unless the model stores on rank 0 alone), the CPU cache (peers serve from
// nothing else), workers heard recently, streams that have lost no events, the longest run, and the one
// registered first.
//
// Concurrency: any goroutine, without the registry's lock. Cost: as for a Search.
func (r *Registry) P2PLookup(requester WorkerRef, keys []Key) (hit P2PHit, found bool) {
	return r.findPeer(requester, keys, func(*stream, string) bool { return true }, compareStreams)
}

// P2PLookupForReader is P2PLookup for the engine plugin, which reads only from the CPU cache of a worker with its own
// rank. It also passes over the peer addresses in skip.
//
// It chooses among equal peers by rendezvous hashing, so that the reads of a popular prompt spread over its holders.
// The choice depends only on the reader's instance and the first key. All ranks of an engine therefore get the same
// peer from any replica, and keep it when other holders leave.
func (r *Registry) P2PLookupForReader(reader WorkerRef, keys []Key, skip map[string]bool) (hit P2PHit, found bool) {
	if len(keys) == 0 {
		return hit, false
	}
	isUsable := func(st *stream, url string) bool {
		return st.worker.Worker == reader.Worker && st.Location == CPULocation && !skip[url]
	}
	seed := xxh3.HashStringSeed(reader.Instance, uint64(keys[0]))
	return r.findPeer(reader, keys, isUsable, func(a, b *stream) int {
		return cmp.Compare(xxh3.HashStringSeed(a.worker.Instance, seed), xxh3.HashStringSeed(b.worker.Instance, seed))
	})
}

// findPeer implements P2PLookup among the streams that are usable, given their worker's peer address. breakTie orders
// the streams that are equally good.
func (r *Registry) findPeer(requester WorkerRef, keys []Key,
	isUsable func(st *stream, url string) bool, breakTie func(a, b *stream) int) (hit P2PHit, found bool) {
	s := r.NewSearch("")
	defer s.Close()
	for _, k := range keys {
		s.add(k)
		if s.liveStreams == 0 {
			break
		}
	}
	var best *streamRun
	now := r.clock.load()
	for i := range s.runs {
		run := &s.runs[i]
		w := run.stream.worker
		url := w.PeerInitURL.Load()
		hasPeerURL := url != nil && *url != ""
		if w.Instance == requester.Instance || w.isSuspect() || w.restored.Load() || !hasPeerURL {
			continue
		}
		if !isUsable(run.stream, *url) {
			continue
		}
		if best != nil {
			order := comparePeers(run, best, requester.Worker, now)
			if order > 0 || order == 0 && breakTie(run.stream, best.stream) >= 0 {
				continue
			}
		}
		if r.marks.mayServeCompressed(w.WorkerRef, keys[:s.ends[run.steps-1]]) {
			continue
		}
		best = run
		found = true
		hit = P2PHit{Instance: w.Instance, Location: run.stream.Location, Chunks: s.ends[run.steps-1],
			PeerInitURL: *url}
	}
	return hit, found
}

// comparePeers orders peers for a rank, the best first.
func comparePeers(a, b *streamRun, rank int64, now Micros) int {
	aw, bw := a.stream.worker, b.stream.worker
	return cmp.Or(
		order.FalseFirst(aw.Worker != rank, bw.Worker != rank),
		order.FalseFirst(a.stream.Location != CPULocation, b.stream.Location != CPULocation),
		order.FalseFirst(aw.quietSince(now) != 0, bw.quietSince(now) != 0),
		order.FalseFirst(a.stream.Lossy.Load(), b.stream.Lossy.Load()),
		cmp.Compare(b.steps, a.steps),
	)
}

// compareStreams orders by registration, then by first use of the location.
func compareStreams(a, b *stream) int {
	return cmp.Or(
		cmp.Compare(a.worker.instance.Number, b.worker.instance.Number),
		cmp.Compare(a.worker.Number, b.worker.Number),
		cmp.Compare(a.Number, b.Number),
	)
}

// Held reports whether any worker holds a chunk. That alone does not make a lookup hit; see Search.
//
// Cost: one probe, no lock, no allocation.
func (r *Registry) Held(k Key) bool {
	held := false
	r.probe(k, r.idx.Holders(index.Key(k)), func(*stream) { held = true })
	return held
}

// HeldBy reports whether any worker of an instance holds a chunk.
func (r *Registry) HeldBy(k Key, instance string) bool {
	held := false
	r.probe(k, r.idx.Holders(index.Key(k)), func(st *stream) {
		held = held || st.worker.instance.ID == instance
	})
	return held
}

// VisitLiveHolders calls visit with each instance that holds a chunk on a worker that is not suspect, possibly more
// than once. It takes no lock.
func (r *Registry) VisitLiveHolders(k Key, visit func(instance string)) {
	r.probe(k, r.idx.Holders(index.Key(k)), func(st *stream) {
		if !st.worker.isSuspect() {
			visit(st.worker.Instance)
		}
	})
}

// Holds reports whether one location of a worker holds a chunk.
func (r *Registry) Holds(ref StreamRef, k Key) bool {
	held := false
	r.probe(k, r.idx.Holders(index.Key(k)), func(st *stream) { held = held || st.ref() == ref })
	return held
}

// Registered reports whether an instance has a worker. It takes no lock.
func (r *Registry) Registered(instance string) bool {
	_, known := r.names.Load(instance)
	return known
}

// Empty reports whether the index has no keys. It takes no lock, and may still count keys that were just removed.
func (r *Registry) Empty() bool { return r.idx.Len() == 0 }

// Holders returns the streams that hold a chunk, in order of registration and then of first use of the location. It is
// meant for diagnostics and tests; Search is faster.
func (r *Registry) Holders(k Key) []StreamRef {
	var streams []*stream
	r.probe(k, r.idx.Holders(index.Key(k)), func(st *stream) { streams = append(streams, st) })
	slices.SortFunc(streams, compareStreams)
	streams = slices.Compact(streams)
	out := make([]StreamRef, len(streams))
	for i, st := range streams {
		out[i] = st.ref()
	}
	return out
}

// maxProbes limits how often one chunk is looked up again. Another lookup is needed only
// if, in the nanoseconds of a walk, the writer has changed the chunk's holders and
// dropped one. The reader would have to be preempted in the middle of each walk.
const maxProbes = 8

// probe visits the streams that hold a key, possibly more than once, and returns the set of
// holders that it used.
//
// A set of holders may be outdated by the time it is walked, if the reader was preempted and two full syncs have
// replaced the holder meanwhile. All of a stream's holders in the set are then dead, although the stream has held
// the key all the time. A probe must see every stream that holds the key throughout, so it repeats a walk that met
// a dead holder if the set has changed.
func (r *Registry) probe(k Key, holders []*index.Holder[*stream], visit func(*stream)) []*index.Holder[*stream] {
	for range maxProbes {
		dead := false
		for _, h := range holders {
			switch h.State() {
			case index.Visible:
				visit(h.V)
			case index.Dead:
				dead = true
			}
		}
		if !dead {
			break
		}
		again := r.idx.Holders(index.Key(k))
		if sameHolderSet(again, holders) {
			break
		}
		holders = again
	}
	return holders
}

// sameHolderSet reports whether two slices are the same holder set. Holder sets are immutable.
func sameHolderSet(a, b []*index.Holder[*stream]) bool {
	if len(a) != len(b) {
		return false
	}
	return len(a) == 0 || &a[0] == &b[0]
}

// slotAllocator assigns small, reusable integers to instances, workers or streams, so that a search can keep its
// per-object data in arrays. Slots are local to the process, and are in no digest or snapshot.
type slotAllocator struct {
	next     uint32
	released []uint32
}

func (s *slotAllocator) allocate() uint32 {
	if n := len(s.released); n > 0 {
		slot := s.released[n-1]
		s.released = s.released[:n-1]
		return slot
	}
	s.next++
	return s.next - 1
}

func (s *slotAllocator) free(slot uint32) { s.released = append(s.released, slot) }

// slotTable maps the slot of an instance, worker or stream to the position of a search's data about that object.
// Resetting the table takes time proportional to the slots used. A slot may have been reassigned during the search, so
// callers must check the owner in the data.
type slotTable struct {
	at   []int32 // slot -> position plus one; 0 for none
	used []uint32
}

// get returns the position stored for a slot, or -1.
func (t *slotTable) get(slot uint32) int32 {
	if int(slot) >= len(t.at) {
		return -1
	}
	return t.at[slot] - 1
}

// set stores the position for a slot, replacing the position of the slot's previous owner.
func (t *slotTable) set(slot uint32, pos int) {
	if int(slot) >= len(t.at) {
		t.at = append(t.at, make([]int32, int(slot)+1-len(t.at))...)
	}
	t.at[slot] = int32(pos) + 1
	t.used = append(t.used, slot)
}

func (t *slotTable) reset() {
	for _, slot := range t.used {
		t.at[slot] = 0
	}
	t.used = t.used[:0]
}
