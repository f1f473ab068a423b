package prefixstore

import (
	"bytes"
	"hash/maphash"
	"sync"
)

const (
	// maxCandidates is the maximum number of recent chunks that a Resolver tries as the parent of one chunk. The limit
	// bounds the latency of a report. Store.ResolveOrphans later searches for the parents that were not found.
	maxCandidates = 256
	// recentPerGeneration is the number of recent chunks in each of a Resolver's two generations, which bounds its
	// memory.
	recentPerGeneration = 1 << 15
)

// Resolver finds the parents of reported chunks at the replica that receives the report.
//
// LMCache reports where a chunk begins in its prompt, but released versions do not name the parent. A server stores the
// chunks of a request in order, after it has accessed the cached prefix. The parent is therefore the preceding chunk
// of the report, or a chunk that the same server recently used and that ends where the new chunk begins. Every
// candidate is verified by hash.
//
// Concurrency: all methods may be called from any goroutine.
type Resolver struct {
	// store provides the hash function and the offsets of stored chunks.
	store *Store

	// seed randomizes the results of endKey.
	seed maphash.Seed

	// mu guards current and previous.
	mu sync.Mutex
	// current holds the most recently used chunks. At recentPerGeneration chunks, it replaces previous.
	current, previous recentChunks
}

// recentChunks lists chunks by Resolver.endKey, the most recent first. It has no pointers for each chunk.
type recentChunks struct {
	// newest maps a key to the number of the first chunk in its list. Numbers are indexes in chunks, plus 1.
	newest map[uint64]uint32
	chunks []recentChunk
	hashes []byte // the concatenated hashes of chunks
}

type recentChunk struct {
	older              uint32 // number of the next chunk in the list, or 0
	hashStart, hashEnd uint32
}

func (g *recentChunks) hash(number uint32) []byte {
	c := &g.chunks[number-1]
	return g.hashes[c.hashStart:c.hashEnd]
}

// endKey identifies the recent chunks of a server whose last token is followed by the position offset. A collision only
// adds candidates.
func (r *Resolver) endKey(server string, offset int64) uint64 {
	return maphash.String(r.seed, server) + uint64(offset)
}

// NewResolver returns a Resolver that verifies with the store's hash function.
func NewResolver(s *Store) *Resolver {
	return &Resolver{store: s, seed: maphash.MakeSeed(),
		current: recentChunks{newest: map[uint64]uint32{}}, previous: recentChunks{newest: map[uint64]uint32{}}}
}

// Used records that a server has accessed or stored chunks, which makes them possible parents of the chunks that the
// server reports next. hashes holds the concatenated chunk hashes, of width bytes each. Chunks whose offset and
// length the store does not know are ignored.
func (r *Resolver) Used(server string, hashes []byte, width int) {
	var ends [32]int64 // The cache misses of consecutive lookups overlap.
	var cursor nodeID
	for len(hashes) >= width {
		count := min(len(hashes)/width, len(ends))
		r.store.mu.RLock()
		for i := range count {
			hash := hashes[i*width:][:width]
			if _, n := r.store.index.findNear(hash, &cursor); n != nil && n.hasTokens() {
				ends[i] = n.endOffset()
			} else {
				ends[i] = r.store.rejectedEnds.find(hash)
			}
		}
		r.store.mu.RUnlock()
		for _, end := range ends[:count] {
			r.remember(server, end, hashes[:width])
			hashes = hashes[width:]
		}
	}
}

// remember records a chunk that ends at the offset end as recently used by a server. It ignores a negative end and an
// immediate repetition. When the current generation is full, it replaces the previous generation.
func (r *Resolver) remember(server string, end int64, hash []byte) {
	if end < 0 {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	g := &r.current
	key := r.endKey(server, end)
	newest := g.newest[key]
	if newest != 0 && bytes.Equal(g.hash(newest), hash) {
		return
	}
	start := len(g.hashes)
	g.hashes = append(g.hashes, hash...)
	g.chunks = append(g.chunks, recentChunk{older: newest, hashStart: uint32(start), hashEnd: uint32(len(g.hashes))})
	g.newest[key] = uint32(len(g.chunks))
	if len(g.chunks) >= recentPerGeneration {
		r.current, r.previous = r.previous, r.current
		clear(g.newest)
		g.chunks = g.chunks[:0]
		g.hashes = g.hashes[:0]
	}
}

// appendRecent appends the hashes of up to limit recent chunks with the given key and hash width to dst, the most
// recent first.
func (r *Resolver) appendRecent(dst []byte, key uint64, width, limit int) []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, g := range [...]*recentChunks{&r.current, &r.previous} {
		for number := g.newest[key]; number != 0 && limit > 0; number = g.chunks[number-1].older {
			limit--
			if len(g.hash(number)) == width {
				dst = append(dst, g.hash(number)...)
			}
		}
	}
	return dst
}

// Resolve sets Parent and ParentKnown for the chunks that a server has reported as stored in one report. chunks must be
// in the server's order. On input, Parent is the server's unverified claim, if any.
//
// Resolve tries the claimed parent, the preceding chunk of the report, the empty parent, and the server's recent
// chunks, in this order and as far as the offsets allow. If none matches the hash, ParentKnown is false. Resolve also
// records chunks of the report as recently used. It does not modify the store.
func (r *Resolver) Resolve(server string, chunks []Chunk) {
	v := r.store.newVerifier()
	// Each chunk adds to the allowance of hashes. Chunks that match no parent, as with a wrong hash algorithm, thus
	// cost a constant amount each.
	allowance := 4 * maxCandidates
	var candidates []byte
	for i := range chunks {
		c := &chunks[i]
		claimed := c.Parent
		c.Parent, c.ParentKnown = nil, false
		if !c.valid() {
			continue
		}
		allowance += 4
		v.tokens = c.appendTokens(v.tokens[:0])
		var before *Chunk
		if i > 0 && chunks[i-1].valid() {
			before = &chunks[i-1]
		}
		switch {
		case len(claimed) > 0 && v.isChildOf(c.Hash, claimed):
			c.Parent, c.ParentKnown = claimed, true
		case before != nil && mayFollow(c, before) && v.isChildOf(c.Hash, before.Hash):
			c.Parent, c.ParentKnown = before.Hash, true
		case c.Offset <= 0:
			c.ParentKnown = v.isChildOf(c.Hash, nil)
		}
		// A chunk that the report itself continues is rarely continued again without being accessed first.
		if before != nil && before.ParentKnown && !bytes.Equal(c.Parent, before.Hash) {
			r.remember(server, endOf(before), before.Hash)
		}
		if !c.ParentKnown && c.Offset > 0 {
			candidates = r.searchRecent(server, c, &v, &allowance, candidates)
		}
	}
	if last := len(chunks) - 1; last >= 0 && chunks[last].ParentKnown {
		r.remember(server, endOf(&chunks[last]), chunks[last].Hash)
	}
}

// mayFollow reports whether the offsets, as far as they are known, allow c to be a child of before.
func mayFollow(c, before *Chunk) bool {
	if c.Offset == 0 {
		return false // It is the first chunk of its prompt.
	}
	return c.Offset < 0 || endOf(before) < 0 || endOf(before) == c.Offset
}

// endOf returns the offset at which a child of c begins, or -1 if the offset of c is unknown.
func endOf(c *Chunk) int64 {
	if c.Offset < 0 {
		return -1
	}
	return c.Offset + int64(len(c.Packed)/c.Width)
}

// searchRecent tries the server's recent chunks that end at c.Offset as the parent of c, the most recent first. On a
// match, it sets c.Parent and c.ParentKnown. v.tokens must hold the token IDs of c. Each attempt decrements *allowance,
// the number of hash computations left for the report. The search ends when *allowance is 0, or after maxCandidates
// attempts. candidates is a scratch buffer, which searchRecent returns for reuse.
func (r *Resolver) searchRecent(server string, c *Chunk, v *verifier, allowance *int, candidates []byte) []byte {
	key := r.endKey(server, c.Offset)
	width := len(c.Hash)
	tried := 0
	for _, limit := range [...]int{4, 32, maxCandidates} { // The parent is usually among the first few.
		candidates = r.appendRecent(candidates[:0], key, width, min(limit, *allowance+tried))
		for ; (tried+1)*width <= len(candidates); tried++ {
			*allowance--
			if parent := candidates[tried*width:][:width]; v.isChildOf(c.Hash, parent) {
				c.Parent, c.ParentKnown = bytes.Clone(parent), true
				return candidates
			}
		}
	}
	return candidates
}
