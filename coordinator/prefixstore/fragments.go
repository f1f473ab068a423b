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
	// maxInlineRebuildBytes is the largest size of the stored token IDs for which IndexFragments builds the index
	// before it returns. A larger store with a file is indexed in the background.
	maxInlineRebuildBytes = 8 << 20
)

// fragments is the index for CacheBlend. It keeps the token IDs of the newest chunks in memory, up to Options.Memory.
//
// A blend.Index cannot remove chunks. The fragment index therefore consists of generations of at most half the limit,
// and drops the oldest generation to make room. The store rebuilds the index when many chunks have been collected.
type fragments struct {
	// enabled is true once Store.IndexFragments has been called.
	enabled bool
	// chunkSize restricts the index to chunks with this number of tokens. 0 allows any size.
	chunkSize int

	// generations holds the parts of the index, oldest first. New chunks are added to the last generation.
	generations []*fragmentGeneration
	// replaced holds the generations from before a running rebuild. They serve lookups until the rebuild ends.
	replaced []*fragmentGeneration
	// lastID is the ID of the most recently created generation. IDs are not reused after a reset.
	lastID uint32
	// epoch is incremented when the index is reset or drops a generation. A running rebuild stops when epoch changes.
	epoch uint64
	// rebuildPending is true if IndexFragments has requested a background rebuild that has not started yet.
	rebuildPending bool
}

// fragmentGeneration is a part of the fragment index that is dropped as a whole.
type fragmentGeneration struct {
	// id identifies the generation in node.fragmentGenID. It is never 0.
	id uint32
	// index holds copies of the chunks' token IDs and finds them in prompts.
	index blend.Index
	// bytes is the sum of fragmentCost over all chunks in index, including stale chunks.
	bytes int64
	// chunks is the number of chunks in index that are still stored.
	chunks int
	// stale is the number of chunks in index whose token IDs the store has dropped.
	stale int
}

// reset empties the index and stops a running rebuild. It keeps the settings enabled and chunkSize.
func (f *fragments) reset() {
	*f = fragments{enabled: f.enabled, chunkSize: f.chunkSize, lastID: f.lastID, epoch: f.epoch + 1}
}

// generationOf returns the generation that contains a node, or nil.
func (f *fragments) generationOf(n *node) *fragmentGeneration {
	for _, g := range f.generations {
		if g.id == n.fragmentGenID {
			return g
		}
	}
	return nil
}

// totals returns the estimated memory in bytes, and the numbers of stored and stale chunks, summed over f.generations.
func (f *fragments) totals() (size int64, chunks, stale int) {
	for _, g := range f.generations {
		size += g.bytes
		chunks += g.chunks
		stale += g.stale
	}
	return size, chunks, stale
}

// insertGeneration inserts an empty generation with a new ID at the given position of f.generations.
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

// fragmentCost returns the estimated memory that a chunk occupies in the fragment index, in bytes.
func fragmentCost(n *node) int64 { return int64(n.size) + fragmentOverhead }

// wantsFragment reports whether a chunk should be added to the fragment index. The index must be enabled and must not
// contain the chunk yet. The chunk must have token IDs, a known offset and the configured size, and must fit into one
// generation. The caller holds Store.mu.
func (s *Store) wantsFragment(n *node) bool {
	f := &s.fragments
	return f.enabled && n.hasTokens() && n.offset >= 0 && (f.chunkSize == 0 || f.chunkSize == n.numTokens()) &&
		fragmentCost(n) <= s.fragmentLimit()/2 && f.generationOf(n) == nil
}

// IndexFragments enables the fragment index for chunks of chunkSize tokens, or for chunks of any size if chunkSize is
// 0. A change of the size discards the existing index. Stored chunks are indexed before the call returns, unless the
// store has a file and more than 8 MiB of token IDs; Serve then indexes them in the background. Chunks that arrive
// later are indexed when they are stored.
func (s *Store) IndexFragments(chunkSize int) {
	s.mu.Lock()
	f := &s.fragments
	if f.enabled && f.chunkSize == chunkSize {
		s.mu.Unlock()
		return
	}
	f.enabled = true
	f.chunkSize = chunkSize
	f.reset()
	inBackground := s.opts.Path != "" && s.liveBytes > maxInlineRebuildBytes
	f.rebuildPending = inBackground
	s.mu.Unlock()
	if inBackground {
		signal(s.rebuildNeeded)
	} else {
		s.rebuildFragments(context.Background())
	}
}

// indexFragment adds a chunk to the fragment index, which CacheBlend lookups search to find cached chunks at any
// position in a prompt. packed holds the chunk's encoded token IDs. The index consists of generations, which are filled
// in turn and dropped whole. The chunk goes into the newest one, and the oldest ones are dropped until the chunk fits.
//
// indexFragment does nothing if packed does not have the node's size, or if wantsFragment is false, for example because
// the index is disabled or already has the chunk. The caller holds Store.mu for writing.
func (s *Store) indexFragment(id nodeID, n *node, packed []byte) {
	if !s.wantsFragment(n) || len(packed) != int(n.size) {
		return
	}
	f := &s.fragments
	cost := fragmentCost(n)
	limit := s.fragmentLimit()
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
	f := &s.fragments
	cost := fragmentCost(n)
	limit := s.fragmentLimit()
	if size, _, _ := f.totals(); size+cost > limit {
		return false
	}
	if len(f.generations) == 0 || f.generations[0].bytes+cost > limit/2 {
		f.insertGeneration(0)
	}
	s.addFragment(f.generations[0], id, n, packed)
	return true
}

// addFragment adds a copy of a chunk's packed token IDs to generation g, and records g in the node. The caller holds
// Store.mu for writing, and has checked the memory limit.
func (s *Store) addFragment(g *fragmentGeneration, id nodeID, n *node, packed []byte) {
	g.index.Add(&blend.Chunk{
		Hash: string(s.index.borrowHash(id)), Offset: n.offset, Tokens: bytes.Clone(packed), Width: int(n.width),
	})
	n.fragmentGenID = g.id
	g.bytes += fragmentCost(n)
	g.chunks++
}

// unindexFragment marks a chunk as no longer indexed. A blend.Index cannot remove chunks, so the entry remains and is
// counted as stale until its generation is dropped or rebuilt. The caller holds Store.mu for writing.
func (s *Store) unindexFragment(n *node) {
	if g := s.fragments.generationOf(n); g != nil {
		g.chunks--
		g.stale++
	}
	n.fragmentGenID = 0
}

// refreshFragments rebuilds the index if IndexFragments has requested that, or if a third of the index is stale.
func (s *Store) refreshFragments(ctx context.Context) {
	s.rebuildMu.Lock()
	defer s.rebuildMu.Unlock()
	s.mu.RLock()
	_, chunks, stale := s.fragments.totals()
	tooStale := stale > 0 && 2*stale >= chunks
	due := s.fragments.rebuildPending || tooStale
	s.mu.RUnlock()
	if due {
		s.rebuildFragments(ctx)
	}
}

// rebuildFragments replaces the fragment index with an index of the newest chunks that fit into the memory limit. It
// reads only those chunks. The previous generations serve lookups in the meantime. The rebuild stops early if ctx ends
// or fragments.epoch changes.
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

// reindexFragment reads the token IDs of the node id into *buffer, and adds the chunk to the oldest generation. It
// skips a chunk that was removed, changed or indexed in the meantime. It returns false if the rebuild must stop,
// because the index is full or fragments.epoch no longer equals epoch.
func (s *Store) reindexFragment(id nodeID, epoch uint64, buffer *[]byte) bool {
	var hash []byte
	s.mu.RLock()
	if s.fragments.epoch == epoch && id < s.index.idLimit() {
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
	if !ok || n == nil || !s.wantsFragment(n) || !n.matchesChecksum(packed) {
		return true
	}
	return s.indexOlderFragment(id, n, packed)
}

// fragmentCandidate is a chunk that a rebuild may add to the fragment index.
type fragmentCandidate struct {
	// id is the chunk's node.
	id nodeID
	// linkedAt is a copy of node.linkedAt. A larger value means a newer chunk.
	linkedAt uint64
	// cost is the chunk's fragmentCost, in bytes.
	cost int64
}

// newestFragments returns the newest chunks that fit into the index, newest first. The age of a chunk counts from when
// its parent became known, so orphans come last.
func (s *Store) newestFragments() (candidates []fragmentCandidate) {
	limit := s.fragmentLimit()
	var size int64
	trim := func() {
		slices.SortFunc(candidates, func(a, b fragmentCandidate) int {
			return cmp.Or(cmp.Compare(b.linkedAt, a.linkedAt), cmp.Compare(b.id, a.id))
		})
		candidates = candidates[:countWithin(candidates, limit)]
		size = limit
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
		limit -= c.cost
		if limit < 0 {
			return i
		}
	}
	return len(candidates)
}

// Fragments returns the generations of the fragment index, which CacheBlend searches for chunks at any position of a
// prompt. The indexes may contain chunks that are no longer stored, and may overlap during a rebuild.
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
		chunks += g.chunks
		distinct += min(sequences, g.chunks)
		slots += tableSlots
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
