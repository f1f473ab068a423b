package wire

import (
	"bytes"
	"hash/maphash"
	"math"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// chunkGrouper groups the keys of one event batch by chunk, so that all ranks of a chunk share one hash and a rank
// mask. Each rank reports separately, so the keys of a chunk can be anywhere in the batch.
//
// Cost: about 15 ns per key. Groupers are pooled, so the scratch buffers are not reallocated for each batch.
type chunkGrouper struct {
	event directory.EventType

	families    []chunks.Family         // finish hands them over to the batch
	familyIndex map[chunks.Family]int32 // family -> index in families; nil while there are at most maxListedFamilies

	// Scratch buffers, which are reused for the next batch.
	chunks     []groupedChunk // in order of first appearance
	hashes     []byte         // the concatenated hashes of chunks
	lastChunk  int            // index in chunks of the most recently added key
	table      []int32        // open-addressing hash table of indexes in chunks, plus 1; 0 is an empty slot
	rankValues [][16]int64    // per-rank values of the chunks whose ranks differ
	seed       maphash.Seed

	// Scratch buffers of buildRuns.
	lastRun  []int32      // family index -> index of its last run, plus 1; 0 if it has none
	runs     []chunks.Run // without their hashes
	runBytes []int        // the length of each run's hashes
	members  []runMember
}

// runMember assigns a chunk to a run, by their indexes.
type runMember struct{ chunk, run int32 }

// groupedChunk holds the keys of one chunk in one family. The type has no pointers, so that the garbage collector
// need not scan large batches.
type groupedChunk struct {
	family         int32      // index in chunkGrouper.families
	rankValuesRef  int32      // index in chunkGrouper.rankValues, plus 1; 0 if all ranks have the same value
	value          int64      // size in bytes or access count of each rank, if rankValuesRef is 0
	hashOffset     int        // offset of the hash in chunkGrouper.hashes
	hashTextOffset int        // scanner only: offset of the quoted digits in the body; 0 if unknown
	tokens         tokenArray // scanner only: the token ID array of the chunk's latest entry
	ranks          uint16     // bit mask of the ranks seen so far
	hasTokenSource bool       // true once an entry of the chunk has had usable token IDs
}

// grouperPool holds idle chunkGroupers, so that their scratch buffers are reused.
var grouperPool = sync.Pool{New: func() any { return &chunkGrouper{seed: maphash.MakeSeed()} }}

// maxPooledChunks is the capacity above which a chunkGrouper is not returned to grouperPool.
const maxPooledChunks = 1 << 17

// newChunkGrouper returns an empty grouper from the pool, for a batch of the given type. finish releases it.
func newChunkGrouper(event directory.EventType) *chunkGrouper {
	g := grouperPool.Get().(*chunkGrouper)
	if len(g.table) > 16*len(g.chunks) { // Avoid clearing a large table for each small batch.
		g.table = g.table[:0]
	}
	clear(g.table)
	g.event = event
	g.lastChunk = 0
	g.chunks = g.chunks[:0]
	g.hashes = g.hashes[:0]
	g.rankValues = g.rankValues[:0]
	return g
}

// finish stores the grouped keys in b, and returns g to the pool. g must not be used afterwards.
func (g *chunkGrouper) finish(b *directory.Batch) {
	b.Families = g.families
	b.Runs = g.buildRuns()
	g.families = nil
	g.familyIndex = nil
	if cap(g.chunks) <= maxPooledChunks {
		grouperPool.Put(g)
	}
}

// claimTokens reports whether an entry with usable token IDs is the one that supplies them for chunk c: the first
// such entry of a store batch.
func (g *chunkGrouper) claimTokens(c *groupedChunk) bool {
	first := g.event == directory.Store && !c.hasTokenSource
	c.hasTokenSource = true
	return first
}

// maxListedFamilies is the number of families up to which a linear search is cheaper than a map.
const maxListedFamilies = 8

// internFamily returns the index of a family in g.families, adding it if it is new.
func (g *chunkGrouper) internFamily(family chunks.Family) int32 {
	if g.familyIndex == nil {
		if index := slices.Index(g.families, family); index >= 0 {
			return int32(index)
		}
	} else if index, known := g.familyIndex[family]; known {
		return index
	}
	g.families = append(g.families, family)
	if g.familyIndex == nil && len(g.families) > maxListedFamilies {
		g.familyIndex = map[chunks.Family]int32{}
	}
	if g.familyIndex != nil { // Add the new family, or all of them if the map is new.
		for i := len(g.familyIndex); i < len(g.families); i++ {
			g.familyIndex[g.families[i]] = int32(i)
		}
	}
	return int32(len(g.families) - 1)
}

// addKey adds one key, and returns its chunk. The pointer is valid until the next call of addKey.
func (g *chunkGrouper) addKey(family int32, rank int, hash []byte, size int64) *groupedChunk {
	value := g.keyValue(size)
	if 2*len(g.chunks) >= len(g.table) {
		g.growTable()
	}
	for slot := g.homeSlot(family, hash); ; slot = (slot + 1) & (len(g.table) - 1) {
		ref := g.table[slot]
		if ref == 0 {
			g.chunks = append(g.chunks,
				groupedChunk{family: family, ranks: 1 << rank, hashOffset: len(g.hashes), value: value})
			g.hashes = append(g.hashes, hash...)
			g.table[slot] = int32(len(g.chunks))
			g.lastChunk = len(g.chunks) - 1
			return &g.chunks[g.lastChunk]
		}
		c := &g.chunks[ref-1]
		if c.family == family && bytes.Equal(g.hashes[c.hashOffset:c.hashOffset+len(hash)], hash) {
			g.lastChunk = int(ref - 1)
			g.mergeRank(c, rank, value)
			return c
		}
	}
}

// predict returns the most recently added chunk or the one after it, if the quoted hash at body[i:] is that chunk's
// hash, and otherwise nil. The prediction nearly always holds, because a batch lists either the ranks of a chunk
// together, or the same chunks in the same order for every rank. A match saves decoding the hash and looking it up.
func (g *chunkGrouper) predict(body []byte, i int) (hash []byte, c *groupedChunk) {
	for index := min(g.lastChunk+1, len(g.chunks)-1); index >= g.lastChunk; index-- {
		c = &g.chunks[index]
		width := g.families[c.family].Width
		n := 2 + 2*width // the hexadecimal digits and their quotes
		if earlier := c.hashTextOffset; earlier > 0 && bytes.HasPrefix(body[i:], body[earlier:earlier+n]) {
			return g.hashes[c.hashOffset:][:width], c
		}
	}
	return nil, nil
}

// addPredictedKey adds a key of the chunk that predict returned, without a hash table lookup.
func (g *chunkGrouper) addPredictedKey(c *groupedChunk, rank int, size int64) {
	if c != &g.chunks[g.lastChunk] {
		g.lastChunk++
	}
	g.mergeRank(c, rank, g.keyValue(size))
}

// keyValue returns the value to record for a key of the given size: the size for a store, a count of 1 for an
// access, and 0 for other events.
func (g *chunkGrouper) keyValue(size int64) int64 {
	switch g.event {
	case directory.Store:
		return size
	case directory.Access:
		return 1
	}
	return 0
}

// homeSlot returns the slot of g.table at which the probe for a chunk starts. The hash function has a random seed,
// so that clients cannot provoke collisions.
func (g *chunkGrouper) homeSlot(family int32, hash []byte) int {
	return int(maphash.Bytes(g.seed, hash)+uint64(family)) & (len(g.table) - 1)
}

// growTable quadruples the hash table and reinserts all chunks.
func (g *chunkGrouper) growTable() {
	size := max(64, 4*len(g.table))
	if cap(g.table) < size {
		g.table = make([]int32, size)
	}
	g.table = g.table[:size]
	clear(g.table)
	for i := range g.chunks {
		c := &g.chunks[i]
		slot := g.homeSlot(c.family, g.hashes[c.hashOffset:][:g.families[c.family].Width])
		for g.table[slot] != 0 {
			slot = (slot + 1) & (size - 1)
		}
		g.table[slot] = int32(i + 1)
	}
}

// mergeRank records a key of the existing chunk c. If the rank is repeated, access counts are summed and any other
// value replaces the earlier one.
func (g *chunkGrouper) mergeRank(c *groupedChunk, rank int, value int64) {
	bit := uint16(1) << rank
	accumulate := g.event == directory.Access && c.ranks&bit != 0
	c.ranks |= bit
	if c.rankValuesRef == 0 {
		if value == c.value && !accumulate {
			return
		}
		// The ranks now differ, so the chunk needs a value per rank.
		var values [16]int64
		for i := range values {
			values[i] = c.value
		}
		g.rankValues = append(g.rankValues, values)
		c.rankValuesRef = int32(len(g.rankValues))
	}
	if accumulate {
		value += g.rankValues[c.rankValuesRef-1][rank]
	}
	g.rankValues[c.rankValuesRef-1][rank] = value
}

// buildRuns converts the chunks to runs: consecutive chunks of a family with the same ranks and value share one
// run. The order of the chunks within a family is preserved.
func (g *chunkGrouper) buildRuns() (runs []chunks.Run) {
	g.lastRun = append(g.lastRun[:0], make([]int32, len(g.families))...)
	g.runs = g.runs[:0]
	g.runBytes = g.runBytes[:0]
	g.members = g.members[:0]
	totalBytes := 0
	g.eachRankSet(func(chunk int, ranks uint16, value int64) {
		family := g.chunks[chunk].family
		run := chunks.Run{Family: int(family), Ranks: ranks}
		switch g.event {
		case directory.Store:
			run.Size = value
		case directory.Access:
			run.Times = uint32(min(value, math.MaxUint32))
		}
		last := g.lastRun[family] - 1
		if last < 0 || g.runs[last].Ranks != ranks || g.runs[last].Size != run.Size || g.runs[last].Times != run.Times {
			last = int32(len(g.runs))
			g.runs = append(g.runs, run)
			g.runBytes = append(g.runBytes, 0)
			g.lastRun[family] = last + 1
		}
		g.members = append(g.members, runMember{chunk: int32(chunk), run: last})
		g.runBytes[last] += g.families[family].Width
		totalBytes += g.families[family].Width
	})

	// All runs share one allocation.
	runs = append(runs, g.runs...)
	hashes := make([]byte, totalBytes)
	for i, n := range g.runBytes {
		runs[i].Hashes = hashes[:0:n]
		hashes = hashes[n:]
	}
	for _, m := range g.members {
		c := &g.chunks[m.chunk]
		run := &runs[m.run]
		run.Hashes = append(run.Hashes, g.hashes[c.hashOffset:][:g.families[c.family].Width]...)
	}
	return runs
}

// eachRankSet calls f once for the index of each chunk and each set of its ranks that have the same value.
func (g *chunkGrouper) eachRankSet(f func(chunk int, ranks uint16, value int64)) {
	for i := range g.chunks {
		c := &g.chunks[i]
		if c.rankValuesRef == 0 {
			f(i, c.ranks, c.value)
			continue
		}
		values := &g.rankValues[c.rankValuesRef-1]
		// Each round takes the lowest remaining rank, and all others that have its value.
		for remaining := c.ranks; remaining != 0; {
			var ranks uint16
			value := int64(-1)
			for rank := range 16 {
				if bit := uint16(1) << rank; remaining&bit != 0 && (ranks == 0 || values[rank] == value) {
					ranks |= bit
					value = values[rank]
				}
			}
			f(i, ranks, value)
			remaining &^= ranks
		}
	}
}
