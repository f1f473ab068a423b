package jobs

import (
	"cmp"
	"iter"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/order"
)

const (
	// defaultPageSize is the most chunks that a job takes on in one pass.
	defaultPageSize = 1 << 19
	// maxPages bounds a job's memory: it tracks at most this many pages of chunks.
	maxPages = 8
)

// chunkState is how far a job has come with a chunk.
type chunkState uint8

const (
	chunkPending   chunkState = iota // the chunk needs a copy
	chunkSkipped                     // the job cannot copy it; see skipReason
	chunkIgnored                     // it is the short last chunk of a prompt, which no lookup finds
	chunkLoaded                      // a prefetch has found it on a target, which has not reported it yet
	chunkReported                    // the directory lists the copy, which may be temporary
	chunkConfirmed                   // the copy is permanent; only drains get this far
)

// credit says whether a chunk counts toward the bytes that the job has copied.
type credit uint8

const (
	creditNone credit = iota // the chunk has had another copy whenever the job looked
	creditDue                // the job has seen it without another copy, or missing on its target
	creditPaid               // it is included in the job's copied bytes
)

// wantedChunk is a chunk that a scan has selected for copying. A chunk with several object groups or blocks of ranks
// has one wantedChunk for each.
type wantedChunk struct {
	chunks.Candidate
	state      chunkState
	skipReason string        // in state chunkSkipped
	copy       *observedCopy // from state chunkLoaded on
	credit     credit
	// entered is true once a drain has set original and wasUnique. See enterChunk.
	entered bool
	// original is true if the drained server may have held the chunk when it began to drain.
	original bool
	// wasUnique is true if the chunk is known to have been at risk at that time.
	wasUnique bool
	// durable is true if the chunk has gained a copy in a shared pool or in another server's L2 during a drain.
	durable bool
	// leftDelayedHolder is true once a drain has given up a copy because the events of its server were late.
	leftDelayedHolder bool
	// firstPass and lastPass are the first and the latest pass whose scan selected the chunk.
	firstPass, lastPass int
	// evictedPass is the pass that followed the latest eviction of the chunk's copy, or 0.
	evictedPass int
	// scanOrder breaks ties between chunks of equal value.
	scanOrder int
}

// reset forgets the chunk's copy, or the reason for skipping it.
func (w *wantedChunk) reset() {
	w.state = chunkPending
	w.copy = nil
	w.skipReason = ""
}

func (w *wantedChunk) skip(reason string) {
	w.state = chunkSkipped
	w.copy = nil
	w.skipReason = reason
}

func (w *wantedChunk) observe(state chunkState, observed *observedCopy) {
	w.state = state
	w.copy = observed
	w.skipReason = ""
}

// isSaved reports whether a drain can rely on a copy of the chunk.
func (w *wantedChunk) isSaved() bool { return w.state == chunkConfirmed || w.durable }

// seenAtRisk reports whether the chunk belongs to a drain's account whatever happens to it.
func (w *wantedChunk) seenAtRisk() bool { return w.wasUnique && w.state != chunkIgnored }

// neededSince returns the pass since which the chunk has needed its current copy.
func (w *wantedChunk) neededSince() int { return max(w.firstPass, w.evictedPass) }

func (w *wantedChunk) id() candidateID { return candidateID{family: w.Family, hash: w.Hash} }

func (w *wantedChunk) name() plan.Chunk {
	return plan.Chunk{Namespace: w.Family.Namespace(), Hash: w.Hash}
}

// chunkOrder sorts the most valuable chunks first.
type chunkOrder func(a, b *wantedChunk) int

// byValue orders chunks by what the fleet loses without them: pinned chunks first, then the most used, and among
// those the most recently used.
func byValue(a, b *wantedChunk) int {
	return cmp.Or(
		order.TrueFirst(a.Pinned, b.Pinned),
		cmp.Compare(b.Accesses, a.Accesses),
		cmp.Compare(a.IdleMinutes, b.IdleMinutes),
		cmp.Compare(a.scanOrder, b.scanOrder),
	)
}

// candidateID identifies a wantedChunk across scans.
type candidateID struct {
	family chunks.Family
	hash   string
}

// wantedSet holds the chunks that a job tracks.
type wantedSet struct {
	// scanned holds the chunks that the latest scan selected, ordered by value. departed holds those that it no
	// longer selected, but that have a copy which the job observes, or that a drain may yet count as saved.
	scanned, departed []*wantedChunk
	byID              map[candidateID]*wantedChunk
	byName            map[plan.Chunk][]*wantedChunk
	// omitted is what the latest scan selected beyond its page.
	omitted totals
	// outOfRoom is true if the previous pass skipped chunks for lack of room, so that further pages are pointless.
	outOfRoom bool
	// evicted is the original data that the drained server has deleted, and that has no copy elsewhere.
	evicted totals

	watch *plan.Watch
	// repaired holds the copies that an index repair has added. They may be older than the job's prefetch.
	repaired map[plan.Copy]bool

	// previousNewBytes is the size of the new chunks in the latest pass that found any. A chunk whose copy has been
	// evicted is new again.
	previousNewBytes int64
	// convergedInPass is the first pass that found no fewer new bytes than that, or 0. From then on, the fleet stores
	// or evicts as fast as the job copies, so new chunks do not prolong the job.
	convergedInPass int
}

// scan begins a pass. It updates the tracked chunks from candidates, and adds a page of the most valuable other
// candidates for which eligible is true. A tracked chunk stays wanted even if it is no longer eligible.
func (c *copier) scan(candidates iter.Seq2[string, *chunks.Candidate], eligible func(*chunks.Candidate) bool) {
	page := c.nextPage()
	firstPass := c.pass + 1
	if c.omitted.keys > 0 {
		firstPass = 1 // These chunks are not new, so they do not count toward convergence.
	}
	c.pass++
	var known []*wantedChunk
	order := 0
	for _, candidate := range candidates {
		order++
		if w := c.byID[candidateID{family: candidate.Family, hash: candidate.Hash}]; w != nil {
			c.update(w, candidate)
			w.lastPass = c.pass
			w.scanOrder = order
			known = append(known, w)
		} else if eligible(candidate) {
			page.add(&wantedChunk{Candidate: *candidate, firstPass: firstPass, lastPass: c.pass, scanOrder: order})
		}
	}
	page.trim()
	c.omitted = page.omitted

	c.departed = slices.DeleteFunc(append(c.departed, c.scanned...), func(w *wantedChunk) bool {
		return w.lastPass == c.pass || c.dropIfIrrelevant(w)
	})
	c.scanned = append(known, page.chunks...)
	slices.SortFunc(c.scanned, c.order)
	for _, w := range c.scanned {
		c.byID[w.id()] = w
		if w.copy == nil {
			w.reset()
		}
	}
	c.watchWanted()
}

// update applies the result of a scan to a tracked chunk. Servers evict single ranks, but a drain accounts for a chunk
// as a whole, because the remaining ranks are useless.
func (c *copier) update(w *wantedChunk, scanned *chunks.Candidate) {
	missingRanks := w.Ranks &^ scanned.Ranks
	if missingRanks != 0 && w.seenAtRisk() && w.copy == nil && !c.heldAnywhere(w) {
		c.evicted.add(w.Keys(), w.Bytes())
		w.original = false
		w.wasUnique = false
	}
	w.Candidate = *scanned
	w.durable = false
	if w.seenAtRisk() {
		w.Ranks |= missingRanks
	}
}

// dropIfIrrelevant stops tracking a chunk that is no longer selected, unless it may count as saved.
func (c *copier) dropIfIrrelevant(w *wantedChunk) (dropped bool) {
	switch {
	case w.credit == creditNone && !w.wasUnique:
		// The chunk has always had another copy.
	case c.progress.Account.Restart && !w.isSaved() && c.holds(c.job.Server.ID, chunks.L2, w):
		// It has reached the server's own L2, so the restart no longer puts it at risk.
	case w.copy != nil:
		return false // The job is observing a copy of it.
	case !w.original || w.state == chunkIgnored:
		// It is not part of the drain's account.
	case !c.heldAnywhere(w):
		c.evicted.add(w.Keys(), w.Bytes())
	case w.wasUnique:
		return false // It was at risk and is still cached somewhere, so the drain may yet find a copy.
	}
	delete(c.byID, w.id())
	return true
}

// page selects the most valuable chunks of a stream.
type page struct {
	size    int
	order   chunkOrder
	chunks  []*wantedChunk
	omitted totals
}

func (p *page) add(w *wantedChunk) {
	p.chunks = append(p.chunks, w)
	if len(p.chunks) > 2*p.size {
		p.trim()
	}
}

func (p *page) trim() {
	if len(p.chunks) <= p.size {
		return
	}
	slices.SortFunc(p.chunks, p.order)
	for _, w := range p.chunks[p.size:] {
		p.omitted.add(w.Keys(), w.Bytes())
	}
	p.chunks = slices.Delete(p.chunks, p.size, len(p.chunks))
}

func (c *copier) pageSize() int { return cmp.Or(c.PageSize, defaultPageSize) }

// nextPage returns an empty page with room for the chunks that the job can take on now.
func (c *copier) nextPage() *page {
	size := c.pageSize()
	c.outOfRoom = false
	for _, w := range c.scanned {
		c.outOfRoom = c.outOfRoom || w.skipReason == reasonNoRoom
		if w.state == chunkPending {
			size--
		}
	}
	if c.outOfRoom && c.omitted.keys > 0 {
		return &page{order: c.order}
	}
	return &page{size: max(min(size, c.trackingRoom()), 0), order: c.order}
}

// trackingRoom returns how many more chunks the job may track.
func (c *copier) trackingRoom() int { return maxPages*c.pageSize() - len(c.byID) }

// watchWanted subscribes to the deletes of the tracked chunks. A delete invalidates the evidence about a copy, even if
// the server stores the chunk again.
func (c *copier) watchWanted() {
	previous := c.watch
	c.watch = &plan.Watch{Chunks: make(map[plan.Chunk]bool, len(c.byID))}
	if !c.isDrain {
		c.watch.Server = c.job.Server.ID
	}
	c.byName = make(map[plan.Chunk][]*wantedChunk, len(c.byID))
	for w := range c.tracked() {
		c.byName[w.name()] = append(c.byName[w.name()], w)
		c.watch.Chunks[w.name()] = true
	}
	maps.DeleteFunc(c.repaired, func(held plan.Copy, _ bool) bool { return !c.watch.Chunks[held.Chunk] })
	c.Watch(c.watch, func(events plan.Events) {
		for _, deleted := range events.Deleted {
			for _, w := range c.byName[deleted.Chunk] {
				if w.copy != nil && w.copy.server == deleted.Server {
					c.handleDeletedCopy(w)
				}
			}
		}
		for _, repaired := range events.Repaired {
			c.repaired[repaired] = true
		}
	})
	c.Cancel(previous)
}

// handleDeletedCopy has a chunk loaded again. A full server evicts all the time, so the job may never get ahead of it,
// and treats such chunks as new. A young, unconfirmed copy was probably temporary, so its chunk remains in the backlog.
func (c *copier) handleDeletedCopy(w *wantedChunk) {
	if w.state == chunkConfirmed || c.Since(w.copy.since) >= directory.BusyObservation {
		w.evictedPass = c.pass + 1
	}
	w.reset()
}

// tracked yields the scanned chunks and then the departed ones.
func (s *wantedSet) tracked() iter.Seq[*wantedChunk] {
	return func(yield func(*wantedChunk) bool) {
		for _, list := range [][]*wantedChunk{s.scanned, s.departed} {
			for _, w := range list {
				if !yield(w) {
					return
				}
			}
		}
	}
}

// heldAnywhere reports whether the directory lists all ranks of a chunk, in any tier of any server.
func (c *copier) heldAnywhere(w *wantedChunk) bool {
	var entry chunks.Entry
	return !slices.ContainsFunc(plan.AppendKeys(nil, w.Family, []byte(w.Hash), w.Ranks), func(key chunks.Key) bool {
		return !c.Directory.Chunks().Find(key, &entry)
	})
}

// inL1At reports whether the directory lists a chunk in a server's L1.
func (c *copier) inL1At(server string, w *wantedChunk) bool { return c.holds(server, chunks.L1, w) }

// holds reports whether the directory lists a chunk in a tier of a server. Shared pools do not count.
func (c *copier) holds(server string, tier chunks.Tier, w *wantedChunk) bool {
	return w.Ranks&^c.Directory.Chunks().RanksAt(server, tier, w.Family, []byte(w.Hash)) == 0
}

// hasWork reports whether the queue holds a chunk that was found before the job converged, or another page of chunks
// waits. Call it exactly once per pass, because it decides whether the job has converged.
func (c *copier) hasWork() bool {
	var newBytes int64
	hasNextPage := c.omitted.keys > 0 && !c.outOfRoom && c.trackingRoom() > 0
	backlog := hasNextPage && len(c.queue.prefixes) == 0
	for _, p := range c.queue.prefixes {
		for _, w := range p.wanted {
			if w.neededSince() == c.pass {
				newBytes += max(w.Bytes(), 1)
			} else {
				backlog = backlog || c.foundBeforeConvergence(w)
			}
		}
	}
	if c.convergedInPass == 0 && c.previousNewBytes > 0 && newBytes >= c.previousNewBytes {
		c.convergedInPass = c.pass
	}
	c.previousNewBytes = cmp.Or(newBytes, c.previousNewBytes)
	converged := c.convergedInPass != 0
	return backlog || (!converged && newBytes > 0)
}

// foundBeforeConvergence reports whether the job keeps running for a chunk.
func (c *copier) foundBeforeConvergence(w *wantedChunk) bool {
	return c.convergedInPass == 0 || w.neededSince() < c.convergedInPass
}

// countCopied adds a chunk to the job's copied bytes if that is due.
func (c *copier) countCopied(w *wantedChunk) {
	if w.credit == creditDue {
		w.credit = creditPaid
		c.progress.CopiedBytes = addBytes(c.progress.CopiedBytes, w.Bytes())
	}
}
