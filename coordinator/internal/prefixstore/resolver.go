package prefixstore

import (
	"bytes"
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

	// mu guards current, previous and numCurrent.
	mu sync.Mutex
	// current maps a server and an end offset to the hashes of recently used chunks, the most recent last.
	current map[prefixEnd][]string
	// previous is the former value of current. It is replaced when current reaches recentPerGeneration hashes.
	previous map[prefixEnd][]string
	// numCurrent is the total number of hashes in current.
	numCurrent int
}

// prefixEnd identifies the recent chunks of a server that end at the same offset.
type prefixEnd struct {
	// server is the ID of the MP server that used the chunks.
	server string
	// offset is the position in the prompt that follows the last token of the chunks.
	offset int64
}

// NewResolver returns a Resolver that verifies with the store's hash function.
func NewResolver(s *Store) *Resolver {
	return &Resolver{store: s, current: map[prefixEnd][]string{}}
}

// Used records that a server has accessed or stored chunks, which makes them possible parents of the chunks that the
// server reports next. hashes holds the concatenated chunk hashes, of width bytes each. Chunks whose token IDs or
// offset the store lacks are ignored.
func (r *Resolver) Used(server string, hashes []byte, width int) {
	for ; len(hashes) >= width; hashes = hashes[width:] {
		end := int64(-1)
		r.store.mu.RLock()
		if _, n := r.store.index.find(hashes[:width]); n != nil {
			end = n.endOffset()
		}
		r.store.mu.RUnlock()
		r.remember(server, end, hashes[:width])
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
	key := prefixEnd{server, end}
	recent := r.current[key]
	if len(recent) > 0 && recent[len(recent)-1] == string(hash) {
		return
	}
	r.current[key] = append(recent, string(hash))
	if r.numCurrent++; r.numCurrent >= recentPerGeneration {
		r.current, r.previous, r.numCurrent = map[prefixEnd][]string{}, r.current, 0
	}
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
		case c.Offset != 0 && before != nil && (c.Offset < 0 || endOf(before) < 0 || endOf(before) == c.Offset) &&
			v.isChildOf(c.Hash, before.Hash):
			c.Parent, c.ParentKnown = before.Hash, true
		case c.Offset <= 0:
			c.ParentKnown = v.isChildOf(c.Hash, nil)
		}
		// A chunk that the report itself continues is rarely continued again without being accessed first.
		if before != nil && before.ParentKnown && !bytes.Equal(c.Parent, before.Hash) {
			r.remember(server, endOf(before), before.Hash)
		}
		if !c.ParentKnown && c.Offset > 0 {
			r.searchRecent(server, c, &v, &allowance)
		}
	}
	if last := len(chunks) - 1; last >= 0 && chunks[last].ParentKnown {
		r.remember(server, endOf(&chunks[last]), chunks[last].Hash)
	}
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
// attempts.
func (r *Resolver) searchRecent(server string, c *Chunk, v *verifier, allowance *int) {
	key := prefixEnd{server, c.Offset}
	r.mu.Lock()
	generations := [][]string{r.current[key], r.previous[key]} // Appends do not change these elements.
	r.mu.Unlock()
	tries := 0
	var parent []byte
	for _, recent := range generations {
		for i := len(recent) - 1; i >= 0 && tries < maxCandidates && *allowance > 0; i-- {
			tries++
			*allowance--
			if parent = append(parent[:0], recent[i]...); v.isChildOf(c.Hash, parent) {
				c.Parent, c.ParentKnown = parent, true
				return
			}
		}
	}
}
