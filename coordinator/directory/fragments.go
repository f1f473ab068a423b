package directory

import (
	"cmp"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// This file gives access to the CacheBlend index. CacheBlend reuses a cached chunk at any position of a prompt, not
// only as part of a prefix. A fragment is a chunk that the index can find by its token IDs.

// fragmentFilter selects, by length, the chunks that enter the CacheBlend index. A positive value is the required
// number of tokens, which excludes the shorter last chunk of a prompt.
type fragmentFilter int

const (
	indexAllChunks fragmentFilter = 0
	indexNoChunks  fragmentFilter = -1
)

// accepts reports whether a chunk with the given number of tokens is indexed.
func (f fragmentFilter) accepts(numTokens int) bool {
	return f == indexAllChunks || int(f) == numTokens
}

// fragmentFilter returns the filter of the CacheBlend index for a fleet with the given chunk size, which is 0 if the
// size is not bound yet.
func (d *Directory) fragmentFilter(chunkSize int64) fragmentFilter {
	if !d.Blend {
		return indexNoChunks
	}
	return fragmentFilter(cmp.Or(int(chunkSize), d.BlendSize))
}

// Fragments returns the CacheBlend indexes that a lookup must search. There are none unless Directory.Blend is set.
func (d *Directory) Fragments() []*blend.Index {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		return d.Prefixes().Fragments()
	}
	var indexes []*blend.Index
	for _, index := range []*blend.Index{d.generations.previous.index, d.generations.current.index} {
		if index != nil {
			indexes = append(indexes, index)
		}
	}
	return indexes
}

// FragmentStats holds the statistics of the CacheBlend index.
type FragmentStats struct {
	// Sequences is the number of distinct token sequences. Chunks with the same tokens but different prefixes count
	// once.
	Sequences int `json:"num_contents"`
	// Chunks is the number of indexed chunks.
	Chunks int `json:"num_chunks"`
	// Claims is the number of indexed chunks that are cached, counted once for each space that has the chunk.
	Claims int `json:"num_claims"`
	// Namespaces is the number of combinations of model, tenant, tags and world size that have cached chunks.
	Namespaces int `json:"num_namespaces"`
	// Slots is the total size of the index's hash tables.
	Slots int `json:"table_size"`
}

// FragmentStats returns the statistics of the CacheBlend index. The field Claims is computed only if withClaims is
// true, because that scans the whole table of placements.
func (d *Directory) FragmentStats(withClaims bool) FragmentStats {
	var counts FragmentStats
	d.mu.RLock()
	counts.Chunks = d.generations.previous.numIndexed + d.generations.current.numIndexed - d.generations.chunksInBoth
	counts.Sequences -= d.generations.sequencesInBoth
	d.mu.RUnlock()
	for _, index := range d.Fragments() {
		sequences, slots := index.Size()
		counts.Sequences += sequences
		counts.Slots += slots
	}
	if d.usesPrefixStore() {
		counts.Chunks, counts.Sequences, counts.Slots = d.Prefixes().FragmentSize()
	}

	counts.Namespaces = d.Chunks().Namespaces()
	if withClaims {
		for hash := range d.Chunks().Claims() {
			if d.isFragment(hash) {
				counts.Claims++
			}
		}
	}
	return counts
}

// isFragment reports whether the chunk with a hash is in the CacheBlend index.
func (d *Directory) isFragment(hash []byte) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		return d.Prefixes().IsFragment(hash)
	}
	chunk := d.generations.find(hash)
	return chunk != nil && chunk.Offset >= 0 && d.fragmentFilter(d.chunkSize).accepts(chunk.Len())
}
