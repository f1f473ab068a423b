package directory

import (
	"bytes"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// This file holds the token IDs that are part of the replicated state below format level 4. From level 4 on, only the
// prefix store has token IDs; see DropGenerations.

// tokenGenerations is a replicated two-generation cache of the token IDs of chunks. New and recently read chunks enter
// the current generation. When that has grown large enough, a proposer starts the next generation, which drops the
// previous one.
type tokenGenerations struct {
	number            uint64 // number of the current generation
	current, previous generation
	currentBytes      int64 // estimated memory use of the current generation

	// The CacheBlend indexes of both generations can contain the same item. These counters let FragmentStats count
	// such an item once.
	chunksInBoth    int // indexed chunks that are in both generations
	sequencesInBoth int // distinct token sequences that are in both indexes
}

// generation is an append-only set of chunks with their token IDs. A reader that has copied the list of pages can
// therefore read the pages without a lock.
type generation struct {
	pages      chunkPages
	byHash     map[string]*blend.Chunk // chunk hash -> element of pages
	index      *blend.Index            // CacheBlend index; nil until a chunk is indexed
	numIndexed int                     // number of chunks in index
}

// chunkPages stores chunks in pages that never move in memory. Each page except the last has chunksPerPage elements.
type chunkPages [][]blend.Chunk

const (
	// chunksPerPage is the capacity of one page of chunkPages.
	chunksPerPage = 1024
	// chunkOverheadBytes estimates the memory that a chunk uses in a generation, in addition to its token IDs.
	chunkOverheadBytes = 256
)

// isInitial reports whether the first generation is still the current one, and has no chunks.
func (g *tokenGenerations) isInitial() bool { return g.number == 0 && len(g.current.pages) == 0 }

// rotate starts the generation with the given number: the current generation becomes the previous one, which is
// dropped. rotate has no effect unless number is higher than the current generation's.
func (g *tokenGenerations) rotate(number uint64) {
	if number > g.number {
		*g = tokenGenerations{number: number, previous: g.current}
	}
}

// addMissing copies into the current generation the chunks that it lacks. filter selects the chunks to index.
func (g *tokenGenerations) addMissing(chunks []ChunkTokens, filter fragmentFilter) {
	for _, chunk := range chunks {
		if g.current.byHash[string(chunk.Hash)] != nil {
			continue
		}
		if chunk.Packed == nil {
			chunk.Packed, chunk.Width = blend.Pack(nil, chunk.Tokens)
		}
		g.add(blend.Chunk{
			Hash:   string(chunk.Hash),
			Offset: chunk.Offset,
			Tokens: bytes.Clone(chunk.Packed),
			Width:  chunk.Width,
		}, filter)
	}
}

// add appends a chunk that the current generation lacks. It also adds the chunk to the CacheBlend index if the chunk's
// offset is known and filter accepts its length.
func (g *tokenGenerations) add(chunk blend.Chunk, filter fragmentFilter) {
	current := &g.current
	if current.byHash == nil {
		current.byHash = map[string]*blend.Chunk{}
	}
	if len(current.byHash)%chunksPerPage == 0 {
		current.pages = append(current.pages, make([]blend.Chunk, 0, chunksPerPage))
	}
	lastPage := &current.pages[len(current.pages)-1]
	*lastPage = append(*lastPage, chunk)
	stored := &(*lastPage)[len(*lastPage)-1]
	current.byHash[chunk.Hash] = stored
	g.currentBytes += int64(len(chunk.Tokens)) + chunkOverheadBytes

	if chunk.Offset < 0 || len(chunk.Tokens) == 0 || !filter.accepts(chunk.Len()) {
		return
	}
	if current.index == nil {
		current.index = &blend.Index{}
	}
	current.numIndexed++
	isNewSequence := current.index.Add(stored)
	if g.previous.index == nil {
		return
	}
	if isNewSequence && g.previous.index.Has(stored) {
		g.sequencesInBoth++
	}
	if g.previous.byHash[chunk.Hash] != nil {
		g.chunksInBoth++
	}
}

// promote copies a chunk from the previous generation into the current one, so that the chunk survives the next
// rotation. It has no effect if the previous generation lacks the chunk or the current generation has it.
func (g *tokenGenerations) promote(hash []byte, filter fragmentFilter) {
	chunk := g.previous.byHash[string(hash)]
	if chunk != nil && g.current.byHash[chunk.Hash] == nil {
		g.add(*chunk, filter)
	}
}

// find returns the chunk with a hash from either generation, or nil.
func (g *tokenGenerations) find(hash []byte) *blend.Chunk {
	if chunk := g.current.byHash[string(hash)]; chunk != nil {
		return chunk
	}
	return g.previous.byHash[string(hash)]
}

// reindexed returns generations with the same chunks, whose CacheBlend indexes are rebuilt with another filter.
func (g *tokenGenerations) reindexed(filter fragmentFilter) tokenGenerations {
	var refill tokenGenerations
	refill.addPages(g.previous.pages, filter)
	rebuilt := tokenGenerations{number: g.number, previous: refill.current}
	rebuilt.addPages(g.current.pages, filter)
	return rebuilt
}

// addPages adds all chunks of pages to the current generation, which must lack them.
func (g *tokenGenerations) addPages(pages chunkPages, filter fragmentFilter) {
	for _, page := range pages {
		for _, chunk := range page {
			g.add(chunk, filter)
		}
	}
}

// export returns the chunks in insertion order, with packed token IDs that share memory with the pages.
func (pages chunkPages) export() []ChunkTokens {
	var exported []ChunkTokens
	for _, page := range pages {
		for _, chunk := range page {
			exported = append(exported, ChunkTokens{
				Hash:   []byte(chunk.Hash),
				Offset: chunk.Offset,
				Packed: chunk.Tokens,
				Width:  chunk.Width,
			})
		}
	}
	return exported
}

// CurrentGeneration returns the number and the estimated size of the current generation of token IDs. A proposer that
// finds the generation too large puts the next number into its entry; see RotateGenerations.
func (d *Directory) CurrentGeneration() (number uint64, sizeBytes int64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.generations.number, d.generations.currentBytes
}

// RotateGenerations starts the generation of token IDs with the given number, and drops the older of the two existing
// generations. It has no effect unless number is higher than the current generation's, so it is idempotent.
func (d *Directory) RotateGenerations(number uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.generations.rotate(number)
}
