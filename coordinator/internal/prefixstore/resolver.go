package prefixstore

import (
	"bytes"
	"sync"
)

const (
	// maxCandidates is how many recent chunks are tried as the parent of one chunk. A chunk that needs more is left to
	// ResolveOrphans, so that a report is never slow.
	maxCandidates = 256
	// recentPerGeneration bounds the memory of a Resolver, which keeps two generations of recent chunks.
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
	store *Store

	mu                sync.Mutex
	current, previous map[prefixEnd][]string // hashes, the most recent last
	size              int                    // of current
}

// prefixEnd identifies the recent chunks of a server that end at the same offset.
type prefixEnd struct {
	server string
	offset int64
}

// NewResolver returns a Resolver that verifies with the store's hash function.
func NewResolver(s *Store) *Resolver {
	return &Resolver{store: s, current: map[prefixEnd][]string{}}
}

// Used records that a server has accessed or stored chunks. hashes are concatenated, with width bytes each.
func (r *Resolver) Used(server string, hashes []byte, width int) {
	for ; len(hashes) >= width; hashes = hashes[width:] {
		end := int64(-1)
		r.store.mu.RLock()
		if _, n := r.store.index.find(hashes[:width]); n != nil {
			end = n.end()
		}
		r.store.mu.RUnlock()
		r.remember(server, end, hashes[:width])
	}
}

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
	if r.size++; r.size >= recentPerGeneration {
		r.current, r.previous, r.size = map[prefixEnd][]string{}, r.current, 0
	}
}

// Resolve sets Parent and ParentKnown of the chunks of one store report, which are in the server's order. On input,
// Parent is the server's unverified claim, if any.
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
		case len(claimed) > 0 && v.follows(c.Hash, claimed):
			c.Parent, c.ParentKnown = claimed, true
		case c.Offset != 0 && before != nil && (c.Offset < 0 || endOf(before) < 0 || endOf(before) == c.Offset) &&
			v.follows(c.Hash, before.Hash):
			c.Parent, c.ParentKnown = before.Hash, true
		case c.Offset <= 0:
			c.ParentKnown = v.follows(c.Hash, nil)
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

func endOf(c *Chunk) int64 {
	if c.Offset < 0 {
		return -1
	}
	return c.Offset + int64(len(c.Packed)/c.Width)
}

// searchRecent tries the server's recent chunks as the parent of c, the most recent first.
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
			if parent = append(parent[:0], recent[i]...); v.follows(c.Hash, parent) {
				c.Parent, c.ParentKnown = parent, true
				return
			}
		}
	}
}
