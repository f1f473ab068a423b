package registry

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/order"
	"github.com/kvctrl/kvctrl/registry/index"
)

// Search finds the instances that hold a prefix of a prompt, chunk by chunk.
//
//	s := reg.NewSearch("")
//	defer s.Close()
//	for _, k := range keys {
//		if !s.Next(k) {
//			break
//		}
//	}
//	hits := s.Hits()
//
// Concurrency: one goroutine per search; any number of searches run beside the writer.
// A search takes no lock, so a change applied meanwhile may show from some chunk on.
//
// Cost: Next allocates nothing once a pooled search has grown to the size of the fleet.
// Its time depends on the chunk's holders, not on the number of registered workers. A
// chunk with the same holders as the one before (nearly all in a prompt) costs one probe.
type Search struct {
	reg      *Registry
	only     string // the instance to which the search is restricted, if filtered is set
	filtered bool

	skipsScoped bool // see SkipScoped

	// A step is a run of chunks with the same holders; ends[i] counts the chunks of
	// the steps up to i.
	ends []int
	prev []*index.Holder[*stream] // holder set of the previous chunk

	// These tables map slots to indexes into candidates, ranks and runs, respectively.
	instances, workers, streams slotTable

	candidates  []candidate
	ranks       []rankRun
	runs        []streamRun
	live        []int32       // candidates that hold all chunks so far
	liveStreams int           // number of streams that hold all chunks so far
	locations   []locationRun // buffer for bestLocation
}

// candidate is an instance that holds the first chunk on some rank.
type candidate struct {
	instance *instance
	storing  []*worker
	covered  int   // storing ranks that hold the current step's chunks
	steps    int   // number of leading steps that all storing ranks hold
	lossy    bool  // some rank holds one of those steps only in streams that have lost events
	runs     int32 // head of the candidate's list in Search.runs; -1 if empty
}

// rankRun is a storing rank of a candidate that holds the first chunk.
type rankRun struct {
	worker       *worker
	candidate    int32
	steps        int // steps held, in any location
	gapFreeSteps int // leading steps held in a location without event gaps
}

// streamRun is one location of a rank that holds the first chunk.
type streamRun struct {
	stream *stream
	next   int32 // index of the candidate's next streamRun; -1 ends the list
	steps  int   // steps held in this location alone
}

// NewSearch begins a search over one instance, or over all when instance is "". The
// caller must close it.
func (r *Registry) NewSearch(instance string) *Search {
	s := r.searches.Get().(*Search)
	s.only = instance
	s.filtered = instance != ""
	s.skipsScoped = false
	return s
}

// Next takes the key of the next chunk and reports whether an instance holds all chunks
// so far. Once it has returned false, further calls change nothing.
func (s *Search) Next(k Key) bool {
	if len(s.ends) > 0 && len(s.live) == 0 {
		return false
	}
	s.add(k)
	return len(s.live) > 0
}

// add records the holders of the next chunk.
func (s *Search) add(k Key) {
	holders := s.reg.idx.Holders(index.Key(k))
	step := len(s.ends)
	if step > 0 && sameHolderSet(holders, s.prev) {
		s.ends[step-1]++
		return
	}
	chunks := 1
	if step > 0 {
		chunks += s.ends[step-1]
	}
	s.ends = append(s.ends, chunks)
	s.liveStreams = 0
	s.prev = s.reg.probe(k, holders, func(st *stream) {
		if step == 0 {
			s.addFirstChunkHolder(st)
		} else {
			s.extend(st, step)
		}
	})
	live := s.live[:0]
	for _, i := range s.live {
		c := &s.candidates[i]
		if c.covered == len(c.storing) {
			c.covered = 0
			c.steps = step + 1
			live = append(live, i)
		}
	}
	s.live = live
}

// addFirstChunkHolder records a holder of the first chunk.
func (s *Search) addFirstChunkHolder(st *stream) {
	w := st.worker
	isOtherInstance := s.filtered && w.instance.ID != s.only
	isSkippedAsScoped := s.skipsScoped && w.scoped.Load()
	if isOtherInstance || isSkippedAsScoped {
		return
	}
	ci := s.instances.get(w.instance.slot)
	if ci < 0 {
		storing := *w.instance.storing.Load()
		if !slices.Contains(storing, w) {
			return // not yet published, or gone since
		}
		ci = int32(len(s.candidates))
		s.instances.set(w.instance.slot, int(ci))
		s.candidates = append(s.candidates, candidate{
			instance: w.instance,
			storing:  storing,
			runs:     -1,
		})
		s.live = append(s.live, ci)
	}
	c := &s.candidates[ci]
	ri := s.workers.get(w.slot)
	if ri < 0 {
		if c.instance != w.instance || !slices.Contains(c.storing, w) {
			return // The slot was reassigned, or the worker began to store, during the search.
		}
		ri = int32(len(s.ranks))
		s.workers.set(w.slot, len(s.ranks))
		s.ranks = append(s.ranks, rankRun{worker: w, candidate: ci, steps: 1})
		c.covered++
	} else if s.ranks[ri].worker != w {
		return
	}
	s.ranks[ri].markGapFree(st, 0)
	// The data at this slot may belong to a stream that was dropped during the search.
	if i := s.streams.get(st.slot); i < 0 || s.runs[i].stream != st {
		s.streams.set(st.slot, len(s.runs))
		s.runs = append(s.runs, streamRun{stream: st, next: c.runs, steps: 1})
		c.runs = int32(len(s.runs) - 1)
		s.liveStreams++
	}
}

// extend records a holder of a later chunk.
func (s *Search) extend(st *stream, step int) {
	ri := s.workers.get(st.worker.slot)
	if ri < 0 {
		return
	}
	rank := &s.ranks[ri]
	if rank.worker != st.worker {
		return
	}
	if rank.steps == step {
		rank.steps++
		s.candidates[rank.candidate].covered++
	}
	rank.markGapFree(st, step)
	if i := s.streams.get(st.slot); i >= 0 && s.runs[i].stream == st && s.runs[i].steps == step {
		s.runs[i].steps++
		s.liveStreams++
	}
}

// markGapFree records that a stream holds a step, unless the stream has lost events.
func (r *rankRun) markGapFree(st *stream, step int) {
	if r.gapFreeSteps == step && !st.Lossy.Load() {
		r.gapFreeSteps++
	}
}

// Hits returns the instances that hold the beginning of the prompt, each once, in the order of CompareHits. A hit's
// location is the one that alone holds the longest prefix on all storing ranks. Ties go to a location that has lost no
// events, then to the CPU cache, and then to the location that was used first.
func (s *Search) Hits() []Hit {
	for i := range s.ranks {
		rank := &s.ranks[i]
		if c := &s.candidates[rank.candidate]; rank.gapFreeSteps < c.steps {
			c.lossy = true
		}
	}
	now := s.reg.clock.load()
	hits := make([]Hit, 0, len(s.candidates))
	for i := range s.candidates {
		c := &s.candidates[i]
		if c.steps == 0 {
			continue
		}
		location, inMemory := s.bestLocation(c)
		hits = append(hits, Hit{
			Instance:   c.instance.ID,
			Location:   location,
			Chunks:     s.ends[c.steps-1],
			InMemory:   inMemory,
			Suspect:    slices.ContainsFunc(c.storing, (*worker).isSuspect),
			Lossy:      c.lossy,
			QuietSince: c.quietSince(now),
			Order:      c.instance.Number,
		})
	}
	slices.SortFunc(hits, func(a, b Hit) int { return CompareHits(&a, &b, a.Chunks, b.Chunks) })
	return hits
}

// CompareHits orders hits by preference: engines that can serve, then suspect ones, then those with compressed chunks,
// which a request may crash. Within each group, the longest prefix is first. The lengths may be in any unit, so that
// hits with different chunk sizes can be compared.
//
// Lost events only break ties. They make a few entries wrong, at the cost of one miss each, but a disk or an engine
// without heartbeats stays marked until it restarts.
func CompareHits(a, b *Hit, lengthA, lengthB int) int {
	return cmp.Or(
		order.FalseFirst(a.Compressed, b.Compressed),
		order.FalseFirst(a.Suspect, b.Suspect),
		cmp.Compare(lengthB, lengthA),
		order.FalseFirst(a.Lossy, b.Lossy),
		CompareQuiet(a.QuietSince, b.QuietSince),
		cmp.Compare(a.Order, b.Order),
	)
}

// quietSince computes Hit.QuietSince from the rank with the most recent last-seen time.
func (c *candidate) quietSince(now Micros) Micros {
	var last Micros
	for _, w := range c.storing {
		since := w.quietSince(now)
		if since == 0 {
			return 0
		}
		last = max(last, since)
	}
	return last
}

// CompareQuiet orders engines by their QuietSince values: recently seen engines (0) first, and then by descending
// last-seen time.
func CompareQuiet(a, b Micros) int {
	if a == 0 || b == 0 {
		return cmp.Compare(a, b)
	}
	return cmp.Compare(b, a)
}

// Class ranks hits of equal length: 0 is best, lossy hits come next, and suspect hits come last.
func (h *Hit) Class() (class int) {
	if h.Suspect {
		class = 2
	}
	if h.Lossy {
		class++
	}
	return class
}

// locationRun summarizes the prefix that a candidate's ranks hold in one location.
type locationRun struct {
	name  string
	first uint64 // lowest stream number in this location
	ranks int
	steps int // minimum number of steps over the ranks
	lossy bool
}

// bestLocation returns the best location of a candidate, and how many chunks all its ranks hold in
// memory.
func (s *Search) bestLocation(c *candidate) (name string, inMemory int) {
	locs := s.locations[:0]
	for i := c.runs; i >= 0; i = s.runs[i].next {
		run := &s.runs[i]
		j := slices.IndexFunc(locs, func(l locationRun) bool { return l.name == run.stream.Location })
		if j < 0 {
			j = len(locs)
			locs = append(locs, locationRun{name: run.stream.Location, first: run.stream.Number, steps: run.steps})
		}
		l := &locs[j]
		l.ranks++
		l.first = min(l.first, run.stream.Number)
		l.steps = min(l.steps, run.steps)
		l.lossy = l.lossy || run.stream.Lossy.Load()
	}
	s.locations = locs
	commonSteps := func(l locationRun) int {
		if l.ranks < len(c.storing) {
			return 0
		}
		return l.steps
	}
	isMemoryHit := func(l locationRun) bool { return l.name == CPULocation && commonSteps(l) > 0 }
	if i := slices.IndexFunc(locs, isMemoryHit); i >= 0 {
		inMemory = s.ends[locs[i].steps-1]
	}
	return slices.MinFunc(locs, func(a, b locationRun) int {
		return cmp.Or(
			cmp.Compare(commonSteps(b), commonSteps(a)),
			order.FalseFirst(a.lossy, b.lossy),
			order.FalseFirst(!isMemoryHit(a), !isMemoryHit(b)),
			cmp.Compare(a.first, b.first),
		)
	}).name, inMemory
}

// Close returns the search to its pool. It must not be used afterwards.
func (s *Search) Close() {
	s.instances.reset()
	s.workers.reset()
	s.streams.reset()
	// Cleared, so that a pooled search keeps no dropped worker alive.
	clear(s.candidates)
	clear(s.ranks)
	clear(s.runs)
	s.ends = s.ends[:0]
	s.live = s.live[:0]
	s.prev = nil
	s.candidates = s.candidates[:0]
	s.ranks = s.ranks[:0]
	s.runs = s.runs[:0]
	s.reg.searches.Put(s)
}
