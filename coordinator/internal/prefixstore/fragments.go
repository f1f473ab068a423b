package prefixstore

import (
	"bytes"
	"context"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// fragmentOverhead is the approximate memory of an indexed chunk besides its token IDs, in bytes.
const fragmentOverhead = 256

// fragments is the index for CacheBlend. It keeps the token IDs of its chunks in memory, up to Options.Memory. A
// blend.Index cannot remove chunks, so the store rebuilds it when many of them have been collected.
type fragments struct {
	enabled   bool
	chunkSize int // only chunks with this many tokens are indexed; 0 for any

	index    *blend.Index
	replaced *blend.Index // serves lookups until a rebuild is complete
	version  uint8        // of index; never 0, which marks a node that is not indexed
	bytes    int64
	chunks   int  // in index and still stored
	stale    int  // in index and no longer stored
	skipped  bool // some stored chunks did not fit
}

// reset starts an empty index.
func (f *fragments) reset() {
	*f = fragments{enabled: f.enabled, chunkSize: f.chunkSize, version: f.version%255 + 1}
}

// IndexFragments enables the fragment index for chunks of a size, or of any size with 0.
func (s *Store) IndexFragments(chunkSize int) {
	s.mu.Lock()
	unchanged := s.fragments.enabled && s.fragments.chunkSize == chunkSize
	s.fragments.enabled, s.fragments.chunkSize = true, chunkSize
	s.mu.Unlock()
	if !unchanged {
		s.rebuildFragments(context.Background())
	}
}

func (f *fragments) contains(n *node) bool { return n.indexed != 0 && n.indexed == f.version }

func (f *fragments) wants(n *node) bool {
	return f.enabled && n.hasTokens() && !f.contains(n) && n.offset >= 0 &&
		(f.chunkSize == 0 || f.chunkSize == n.numTokens())
}

// indexFragment adds a chunk to the fragment index, if the chunk belongs there and fits. The caller holds mu.
func (s *Store) indexFragment(id nodeID, n *node, packed []byte) {
	f := &s.fragments
	if !f.wants(n) || len(packed) != int(n.size) {
		return
	}
	size := int64(len(packed)) + fragmentOverhead
	if s.opts.Memory > 0 && f.bytes+size > s.opts.Memory {
		f.skipped, n.indexed = true, 0
		return
	}
	if f.index == nil {
		f.index = &blend.Index{}
	}
	f.index.Add(&blend.Chunk{
		Hash: string(s.index.borrowHash(id)), Offset: n.offset, Tokens: bytes.Clone(packed), Width: int(n.width),
	})
	n.indexed = f.version
	f.bytes += size
	f.chunks++
}

func (s *Store) unindexFragment(n *node) {
	if s.fragments.contains(n) {
		s.fragments.chunks--
		s.fragments.stale++
	}
	n.indexed = 0
}

// refreshFragments rebuilds the index once a third of it is stale, or a tenth if other chunks wait for the room.
func (s *Store) refreshFragments(ctx context.Context) {
	s.mu.RLock()
	f := s.fragments
	s.mu.RUnlock()
	if f.stale > 0 && (2*f.stale >= f.chunks || f.skipped && 9*f.stale >= f.chunks) {
		s.rebuildFragments(ctx)
	}
}

func (s *Store) rebuildFragments(ctx context.Context) {
	s.mu.Lock()
	replaced := s.fragments.index
	s.fragments.reset()
	s.fragments.replaced = replaced
	s.mu.Unlock()

	var packed []byte
	s.eachHash(s.fragments.wants, func(hash []byte) bool {
		var ok bool
		if packed, _, ok = s.AppendPacked(packed[:0], hash); ok {
			s.mu.Lock()
			if id, n := s.index.find(hash); n != nil {
				s.indexFragment(id, n, packed)
			}
			s.mu.Unlock()
		}
		return ctx.Err() == nil
	})

	s.mu.Lock()
	defer s.mu.Unlock()
	s.fragments.replaced = nil
}

// Fragments returns the indexes in which to look for chunks at any position of a prompt.
func (s *Store) Fragments() (indexes []*blend.Index) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, index := range []*blend.Index{s.fragments.replaced, s.fragments.index} {
		if index != nil {
			indexes = append(indexes, index)
		}
	}
	return indexes
}

// FragmentSize returns the number of indexed chunks, of distinct token sequences among them, and of hash table slots.
func (s *Store) FragmentSize() (chunks, distinct, slots int) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.fragments.index != nil {
		distinct, slots = s.fragments.index.Size()
	}
	return s.fragments.chunks, min(distinct, s.fragments.chunks), slots
}

// IsFragment reports whether the fragment index contains a chunk.
func (s *Store) IsFragment(hash []byte) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.find(hash)
	return n != nil && s.fragments.contains(n)
}
