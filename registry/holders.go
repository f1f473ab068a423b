package registry

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/registry/index"
)

// This file has the lookups that take no lock, but for that of a prompt, which is in search.go.

// Hit is an instance that holds the beginning of a prompt.
type Hit struct {
	Instance string
	Location string
	Chunks   int  // contiguous from chunk 0, held by every rank that stores anything
	InMemory int  // the same in CPULocation alone
	Suspect  bool // a rank of the instance has been silent for too long
	Lossy    bool // on some rank, a chunk is known only from streams that have lost events
	// QuietSince is when the engine last said anything, if that was more than a minute ago,
	// and 0 otherwise. Without heartbeats, nobody knows whether such an engine is idle or gone.
	QuietSince Micros
	Order      uint64 // its instance's place in the order of registration, larger for a later one
}

// P2PHit is the best answer to a peer's lookup.
type P2PHit struct {
	Instance    string
	Location    string
	Chunks      int
	PeerInitURL string
}

// P2PLookup finds the peer that can best serve the beginning of a prompt to asker: one
// location of one worker of another instance, with a peer address. It returns false when
// there is none.
//
// A suspect worker is never named, because the asker would wait for it. Otherwise it
// prefers, in this order: the asker's own rank (another rank's chunks belong to other
// heads, unless the model stores on rank 0 alone), the CPU cache (peers serve from
// nothing else), workers heard recently, streams that have lost no events, the longest run, and the one
// registered first.
//
// Concurrency: any goroutine, no lock. Cost: as for a Search.
func (r *Registry) P2PLookup(asker WorkerRef, keys []Key) (hit P2PHit, found bool) {
	s := r.NewSearch("")
	defer s.Close()
	for _, k := range keys {
		if s.add(k); s.going == 0 {
			break
		}
	}
	var best *streamRun
	now := r.clock.load()
	for i := range s.runs {
		run := &s.runs[i]
		w := run.stream.worker
		url := w.PeerInitURL.Load()
		if w.Instance == asker.Instance || w.doubtful() || w.restored.Load() || url == nil || *url == "" ||
			best != nil && comparePeers(run, best, asker.Worker, now) >= 0 {
			continue
		}
		best, found = run, true
		hit = P2PHit{Instance: w.Instance, Location: run.stream.Location, Chunks: s.ends[run.steps-1],
			PeerInitURL: *url}
	}
	return hit, found
}

// comparePeers orders peers for a rank, the best first.
func comparePeers(a, b *streamRun, rank int64, now Micros) int {
	aw, bw := a.stream.worker, b.stream.worker
	return cmp.Or(
		falseFirst(aw.Worker != rank, bw.Worker != rank),
		falseFirst(a.stream.Location != CPULocation, b.stream.Location != CPULocation),
		falseFirst(aw.quietSince(now) != 0, bw.quietSince(now) != 0),
		falseFirst(a.stream.Lossy.Load(), b.stream.Lossy.Load()),
		cmp.Compare(b.steps, a.steps),
		compareStreams(a.stream, b.stream),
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

// Held reports whether anybody holds a chunk. That alone does not make it a hit: see
// Search.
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

// Registered reports whether an instance has a worker. It takes no lock.
func (r *Registry) Registered(instance string) bool {
	_, known := r.names.Load(instance)
	return known
}

// Empty reports whether nobody holds anything. It takes no lock, and may be late by what was removed
// a moment ago.
func (r *Registry) Empty() bool { return r.idx.Len() == 0 }

// Holders returns who holds a chunk, in order of registration, then of first use of the
// location. It is for users and tests; Search is faster.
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

// probe visits the streams that hold a key, some perhaps twice, and returns the set of
// holders that it used.
//
// A set of holders may be outdated by the time it is walked, if the reader was preempted
// and two full syncs have replaced the holder meanwhile. All of a stream's holders in the
// set are then dead, although the stream has held the key all the time. So a walk that
// met a dead holder is repeated if the set has changed (I6).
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
		if same(again, holders) {
			break
		}
		holders = again
	}
	return holders
}

// same reports whether two slices are the same set of holders; sets are never modified.
func same(a, b []*index.Holder[*stream]) bool {
	return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0])
}

// seats hands out small numbers, each to one owner at a time, so that a search can keep
// its notes in arrays. They mean nothing outside this process, and are in no digest or
// snapshot.
type seats struct {
	next     uint32
	released []uint32
}

func (s *seats) take() uint32 {
	if n := len(s.released); n > 0 {
		seat := s.released[n-1]
		s.released = s.released[:n-1]
		return seat
	}
	s.next++
	return s.next - 1
}

func (s *seats) free(seat uint32) { s.released = append(s.released, seat) }

// seatTable maps the seat of an instance, worker or stream to a search's note about it.
// The time to clear it depends on the seats used, not on its size. A seat may have a new
// owner since the note was made; the note shows that.
type seatTable struct {
	at   []int32 // position of the note plus one; 0 for none
	used []uint32
}

// get returns the position noted for a seat, or -1.
func (t *seatTable) get(seat uint32) int32 {
	if int(seat) >= len(t.at) {
		return -1
	}
	return t.at[seat] - 1
}

// set records a position for a seat, and replaces the one of the seat's previous owner.
func (t *seatTable) set(seat uint32, pos int) {
	if int(seat) >= len(t.at) {
		t.at = append(t.at, make([]int32, int(seat)+1-len(t.at))...)
	}
	t.at[seat] = int32(pos) + 1
	t.used = append(t.used, seat)
}

func (t *seatTable) reset() {
	for _, seat := range t.used {
		t.at[seat] = 0
	}
	t.used = t.used[:0]
}
