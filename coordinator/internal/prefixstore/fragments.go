package prefixstore

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

const (
	// fragmentOverhead is the approximate memory of an indexed chunk besides its token IDs, in bytes.
	fragmentOverhead = 256
	// maxInlineRebuild is the largest size of the stored token IDs for which IndexFragments builds the index itself.
	maxInlineRebuild = 8 << 20
)

// fragments is the index for CacheBlend. It keeps the token IDs of the newest chunks in memory, up to Options.Memory.
//
// A blend.Index cannot remove chunks. The fragment index therefore consists of generations of at most half the limit,
// and drops the oldest generation to make room. The store rebuilds the index when many chunks have been collected.
type fragments struct {
	enabled   bool
	chunkSize int // only chunks with this many tokens are indexed; 0 for any

	generations []*fragmentGeneration // oldest first
	replaced    []*fragmentGeneration // serve lookups until a rebuild is complete
	lastID      uint32                // of the last generation that was created
	epoch       uint64                // changes when a running rebuild must stop
	pending     bool                  // the index waits for a rebuild in the background
}

type fragmentGeneration struct {
	id     uint32 // never 0, which marks a node that is not indexed
	index  blend.Index
	bytes  int64
	chunks int // in index and still stored
	stale  int // in index and no longer stored
}

// reset starts an empty index.
func (f *fragments) reset() {
	*f = fragments{enabled: f.enabled, chunkSize: f.chunkSize, lastID: f.lastID, epoch: f.epoch + 1}
}

// generationOf returns the generation that contains a node, or nil.
func (f *fragments) generationOf(n *node) *fragmentGeneration {
	for _, g := range f.generations {
		if g.id == n.indexed {
			return g
		}
	}
	return nil
}

func (f *fragments) totals() (size int64, chunks, stale int) {
	for _, g := range f.generations {
		size, chunks, stale = size+g.bytes, chunks+g.chunks, stale+g.stale
	}
	return size, chunks, stale
}

func (f *fragments) insertGeneration(position int) {
	f.lastID++
	f.generations = slices.Insert(f.generations, position, &fragmentGeneration{id: f.lastID})
}

// fragmentLimit returns the memory limit of the fragment index, in bytes.
func (s *Store) fragmentLimit() int64 {
	if s.opts.Memory == 0 && s.opts.Path == "" {
		return math.MaxInt64 / 4
	}
	return s.opts.Memory
}

func fragmentCost(n *node) int64 { return int64(n.size) + fragmentOverhead }

// wantsFragment reports whether a chunk belongs in the fragment index and is not there yet. The caller holds mu.
func (s *Store) wantsFragment(n *node) bool {
	f := &s.fragments
	return f.enabled && n.hasTokens() && n.offset >= 0 && (f.chunkSize == 0 || f.chunkSize == n.numTokens()) &&
		fragmentCost(n) <= s.fragmentLimit()/2 && f.generationOf(n) == nil
}

// IndexFragments enables the fragment index for chunks of a size, or of any size with 0. New chunks are indexed at
// once. If the file already holds many chunks, Serve indexes those in the background.
func (s *Store) IndexFragments(chunkSize int) {
	s.mu.Lock()
	f := &s.fragments
	if f.enabled && f.chunkSize == chunkSize {
		s.mu.Unlock()
		return
	}
	f.enabled, f.chunkSize = true, chunkSize
	f.reset()
	inBackground := s.opts.Path != "" && s.liveBytes > maxInlineRebuild
	f.pending = inBackground
	s.mu.Unlock()
	if inBackground {
		signal(s.rebuildNeeded)
	} else {
		s.rebuildFragments(context.Background())
	}
}

// indexFragment adds a new chunk to the fragment index, and drops the oldest chunks if the index is full. The caller
// holds mu.
func (s *Store) indexFragment(id nodeID, n *node, packed []byte) {
	if !s.wantsFragment(n) || len(packed) != int(n.size) {
		return
	}
	f, cost, limit := &s.fragments, fragmentCost(n), s.fragmentLimit()
	for size, _, _ := f.totals(); size+cost > limit; size, _, _ = f.totals() {
		f.generations = slices.Delete(f.generations, 0, 1)
		f.replaced = nil
		f.epoch++ // A rebuild would only add chunks that are older than the dropped ones.
	}
	if count := len(f.generations); count == 0 || f.generations[count-1].bytes+cost > limit/2 {
		f.insertGeneration(count)
	}
	s.addFragment(f.generations[len(f.generations)-1], id, n, packed)
}

// indexOlderFragment adds a chunk to the oldest generation. It reports false if the index is full. The caller holds mu.
func (s *Store) indexOlderFragment(id nodeID, n *node, packed []byte) bool {
	f, cost, limit := &s.fragments, fragmentCost(n), s.fragmentLimit()
	if size, _, _ := f.totals(); size+cost > limit {
		return false
	}
	if len(f.generations) == 0 || f.generations[0].bytes+cost > limit/2 {
		f.insertGeneration(0)
	}
	s.addFragment(f.generations[0], id, n, packed)
	return true
}

func (s *Store) addFragment(g *fragmentGeneration, id nodeID, n *node, packed []byte) {
	g.index.Add(&blend.Chunk{
		Hash: string(s.index.borrowHash(id)), Offset: n.offset, Tokens: bytes.Clone(packed), Width: int(n.width),
	})
	n.indexed = g.id
	g.bytes += fragmentCost(n)
	g.chunks++
}

func (s *Store) unindexFragment(n *node) {
	if g := s.fragments.generationOf(n); g != nil {
		g.chunks--
		g.stale++
	}
	n.indexed = 0
}

// refreshFragments rebuilds the index if IndexFragments has requested that, or if a third of the index is stale.
func (s *Store) refreshFragments(ctx context.Context) {
	s.rebuilding.Lock()
	defer s.rebuilding.Unlock()
	s.mu.RLock()
	_, chunks, stale := s.fragments.totals()
	due := s.fragments.pending || stale > 0 && 2*stale >= chunks
	s.mu.RUnlock()
	if due {
		s.rebuildFragments(ctx)
	}
}

// rebuildFragments replaces the index with one of the newest chunks. It reads only the chunks that fit.
func (s *Store) rebuildFragments(ctx context.Context) {
	f := &s.fragments
	s.mu.Lock()
	replaced := f.generations
	f.reset()
	f.replaced = replaced
	epoch := f.epoch
	s.mu.Unlock()

	candidates := s.newestFragments()
	// The newest generation is filled first. Each generation is filled in the order of arrival, which is the order in
	// which lookups return equal fragments.
	newer := countWithin(candidates, s.fragmentLimit()/2)
	slices.Reverse(candidates[:newer])
	slices.Reverse(candidates[newer:])
	var packed []byte
	for _, c := range candidates {
		if ctx.Err() != nil || !s.reindexFragment(c.id, epoch, &packed) {
			break
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if f.epoch == epoch {
		f.replaced = nil
	}
}

// reindexFragment reads a chunk into buffer and indexes the chunk. It reports false if the rebuild must stop.
func (s *Store) reindexFragment(id nodeID, epoch uint64, buffer *[]byte) bool {
	var hash []byte
	s.mu.RLock()
	if s.fragments.epoch == epoch && id < s.index.limit {
		hash = s.index.hash(id)
	}
	s.mu.RUnlock()
	packed, _, ok := s.AppendPacked((*buffer)[:0], hash)
	*buffer = packed

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fragments.epoch != epoch {
		return false
	}
	id, n := s.index.find(hash)
	if !ok || n == nil || !s.wantsFragment(n) || !n.matches(packed) {
		return true
	}
	return s.indexOlderFragment(id, n, packed)
}

type fragmentCandidate struct {
	id       nodeID
	linkedAt uint64
	cost     int64
}

// newestFragments returns the newest chunks that fit into the index, newest first. The age of a chunk counts from when
// its parent became known, so orphans come last.
func (s *Store) newestFragments() (candidates []fragmentCandidate) {
	limit, size := s.fragmentLimit(), int64(0)
	trim := func() {
		slices.SortFunc(candidates, func(a, b fragmentCandidate) int {
			return cmp.Or(cmp.Compare(b.linkedAt, a.linkedAt), cmp.Compare(b.id, a.id))
		})
		candidates, size = candidates[:countWithin(candidates, limit)], limit
	}
	s.scan(s.mu.RLocker(), func(id nodeID, n *node) {
		if s.wantsFragment(n) {
			candidates = append(candidates, fragmentCandidate{id, n.linkedAt, fragmentCost(n)})
			size += fragmentCost(n)
		}
	}, func() bool {
		if size/2 > limit {
			trim()
		}
		return true
	})
	trim()
	return candidates
}

// countWithin returns how many of the first candidates fit into limit bytes.
func countWithin(candidates []fragmentCandidate, limit int64) int {
	for i, c := range candidates {
		if limit -= c.cost; limit < 0 {
			return i
		}
	}
	return len(candidates)
}

// Fragments returns the indexes in which to look for chunks at any position of a prompt.
func (s *Store) Fragments() (indexes []*blend.Index) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, g := range slices.Concat(s.fragments.replaced, s.fragments.generations) {
		indexes = append(indexes, &g.index)
	}
	return indexes
}

// FragmentSize returns the number of indexed chunks, of distinct token sequences among them, and of hash table slots. A
// token sequence counts once for each generation that contains it.
func (s *Store) FragmentSize() (chunks, distinct, slots int) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, g := range s.fragments.generations {
		sequences, tableSlots := g.index.Size()
		chunks, distinct, slots = chunks+g.chunks, distinct+min(sequences, g.chunks), slots+tableSlots
	}
	return chunks, distinct, slots
}

// IsFragment reports whether the fragment index contains a chunk.
func (s *Store) IsFragment(hash []byte) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.find(hash)
	return n != nil && s.fragments.generationOf(n) != nil
}
