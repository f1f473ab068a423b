package servers

import (
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// A server computes the keys of a prefetch from token IDs, starting at the beginning of the prompt.
// This file therefore groups the chunks that a job wants to copy into prompt prefixes.

// TokenReader provides the token IDs and the parent of a chunk, by chunk hash. A chunk's parent is the chunk that
// precedes it in the prompt. Drains and warm-ups use a TokenReader to reconstruct the prompts that they prefetch.
type TokenReader interface {
	// Read refreshes the reader, so that Parent and Append reflect the current directory. It returns no data. If ctx
	// ends during the call, the reader must be discarded.
	Read(ctx context.Context)
	// Parent returns the hash of the preceding chunk, or "" for the first chunk of a prompt. known is
	// false if the token IDs or the parent of the chunk are unknown.
	Parent(hash string) (parent string, known bool)
	// Append appends the token IDs of the chunk with the given hash to dst and returns the extended slice. Call it
	// only for a chunk that Parent reports as known.
	Append(dst []uint32, hash string) []uint32
}

// maxParentSearch limits how long one pass of a job searches for unknown parents.
const maxParentSearch = 20 * time.Second

// prefixStoreReader is the default TokenReader. It reads the prefix store, in which this replica keeps the token IDs
// that MP servers have reported.
type prefixStoreReader struct{ directory tokenView }

// Read searches the prefix store for the parents of chunks whose parent is unknown, for at most maxParentSearch.
func (t prefixStoreReader) Read(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, maxParentSearch)
	defer cancel()
	t.directory.Prefixes().ResolveOrphans(ctx)
}

// Parent returns the hash of the preceding chunk, or "" for the first chunk of a prompt. known is false if the store
// lacks the chunk or its parent link, or if the chunk is shorter than the fleet's chunk size.
func (t prefixStoreReader) Parent(hash string) (parent string, known bool) {
	info, _ := t.directory.Prefixes().Lookup([]byte(hash))
	// No prefetch can load the partial chunk at the end of a prompt.
	return string(info.Parent), info.ParentKnown && int64(info.NumTokens) >= t.directory.ChunkSize()
}

// Append appends a chunk's token IDs to dst. It returns dst unchanged if the store lacks the chunk.
func (t prefixStoreReader) Append(dst []uint32, hash string) []uint32 {
	dst, _ = t.directory.Prefixes().AppendTokens(dst, []byte(hash))
	return dst
}

// tokenSource shares one TokenReader among all running drains and warm-ups. It opens the reader on first use and
// drops the reader when the last job releases it.
//
// Concurrency: all methods may be called from any goroutine.
type tokenSource struct {
	// open creates the reader. It is Options.Texts.
	open func() (TokenReader, error)

	// mu guards reader and users, and serializes all calls to the reader.
	mu sync.Mutex
	// reader is the shared reader. It is nil until a job plans a pass, and again after the last release.
	reader TokenReader
	// users is the number of acquire calls that have not been released.
	users int
}

// acquire registers a job as a user of the shared reader. The job must call release once when it ends. The last
// release drops the reader.
func (s *tokenSource) acquire() (release func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.users++
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.users--
		if s.users == 0 {
			s.reader = nil
		}
	}
}

// refresh opens the reader if necessary, and has it search for unknown parents.
func (s *tokenSource) refresh(ctx context.Context) error {
	_, _, err := s.prefixes(ctx, nil)
	return err
}

// prefixes opens and refreshes the reader, and groups the wanted chunks into prompt prefixes. orphans are the chunks
// that cannot be traced to the start of a prompt. It fails if the reader cannot be opened or ctx ends.
func (s *tokenSource) prefixes(ctx context.Context, wanted []*wantedChunk) (all []*prefix, orphans []*wantedChunk,
	err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reader == nil {
		if s.reader, err = s.open(); err != nil {
			s.reader = nil
			return nil, nil, err
		}
	}
	s.reader.Read(ctx)
	if err := ctx.Err(); err != nil {
		s.reader = nil
		return nil, nil, err
	}
	all, orphans = groupIntoPrefixes(wanted, s.reader)
	return all, orphans, nil
}

// chain returns the hashes of a chunk and all of its ancestors, first chunk first. It reports false if
// some have been dropped from the prefix store since the chunk was planned.
func (s *tokenSource) chain(last string) (hashes []string, known bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reader == nil {
		return nil, false
	}
	for hash := last; hash != ""; {
		hashes = append(hashes, hash)
		if hash, known = s.reader.Parent(hash); !known {
			return nil, false
		}
	}
	slices.Reverse(hashes)
	return hashes, true
}

// tokenIDs returns the concatenated token IDs of the chunks with the given hashes. known is false if the reader is
// not open or no longer has one of the chunks.
func (s *tokenSource) tokenIDs(hashes []string) (tokens []int64, known bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reader == nil {
		return nil, false
	}
	var ids []uint32
	for _, hash := range hashes {
		if _, known := s.reader.Parent(hash); !known {
			return nil, false
		}
		if ids = s.reader.Append(ids[:0], hash); len(ids) == 0 {
			return nil, false
		}
		for _, id := range ids {
			tokens = append(tokens, int64(id))
		}
	}
	return tokens, true
}

// engineKind identifies the inference engines that can use each other's chunks: those with the same namespace
// (model, cache salt and tags) and the same world size.
type engineKind struct {
	chunks.Space
	// worldSize is the number of GPU ranks across which the engine splits each chunk.
	worldSize int
}

// chunkRef identifies one chunk for one kind of engine. It covers all ranks and object groups of the chunk.
type chunkRef struct {
	engineKind
	// hash is the chunk hash as raw bytes.
	hash string
}

// chunkRefOf returns the identity of the chunk to which a copy candidate belongs.
func chunkRefOf(c *chunks.Candidate) chunkRef {
	return chunkRef{engineKind: engineKindOf(&c.Family), hash: c.Hash}
}

// engineKindOf returns the namespace and world size of the engines that use the keys of a key family. The world size
// is in bits 24 to 31 of the family's rank field.
func engineKindOf(family *chunks.Family) engineKind {
	return engineKind{Space: family.Space(), worldSize: int(family.Ranks >> 24 & 0xff)}
}

// prefix is a prompt prefix, the unit of work of a drain or warm-up. A prefetch of the prefix loads every chunk from
// the start of the prompt to the last chunk.
type prefix struct {
	// last is the final chunk of the prefix. It identifies the prefix.
	last chunkRef
	// wanted lists the chunks that are copied with this prefix. An ancestor that several prefixes share
	// belongs to the first of them.
	wanted []*wantedChunk
	// wantedHashes is the number of different hashes in wanted.
	wantedHashes int
	// bytes is the total size of the chunks in wanted.
	bytes int64
	// idleMinutes is the time since the most recent use of any chunk in wanted.
	idleMinutes int64
	// needsStaging is true if a drained server has some of the wanted chunks only in L2.
	needsStaging bool
}

// bytesPerChunk estimates the size of one chunk of the prefix with all of its ranks.
func (p *prefix) bytesPerChunk() int64 { return max(p.bytes/int64(p.wantedHashes), 1) }

// groupIntoPrefixes covers the wanted chunks with prompt prefixes. It extends each prefix to a wanted chunk without
// wanted descendants, so that one prefetch loads as many chunks as possible. The prefixes follow the order of
// wanted. orphans are the chunks that cannot be traced to the start of a prompt; no prefix contains them.
func groupIntoPrefixes(wanted []*wantedChunk, reader TokenReader) (all []*prefix, orphans []*wantedChunk) {
	parts := map[chunkRef][]*wantedChunk{} // chunk -> its rank blocks and object groups
	var order []chunkRef
	for _, w := range wanted {
		ref := chunkRefOf(&w.Candidate)
		if parts[ref] == nil {
			order = append(order, ref)
		}
		parts[ref] = append(parts[ref], w)
	}

	tree := prefixTree{reader: reader, rooted: map[chunkRef]bool{}, firstChild: map[chunkRef]string{}}
	for _, ref := range order {
		if !tree.add(ref) {
			orphans = append(orphans, parts[ref]...)
			delete(parts, ref)
		}
	}

	for _, ref := range order {
		if parts[ref] == nil {
			continue // The chunk is an orphan, or part of an earlier prefix.
		}
		p := &prefix{last: tree.firstLeaf(ref), idleMinutes: math.MaxInt64}
		for at := p.last; at.hash != ""; at.hash, _ = reader.Parent(at.hash) {
			if parts[at] != nil {
				p.wantedHashes++
			}
			for _, w := range parts[at] {
				p.wanted = append(p.wanted, w)
				p.bytes += w.Bytes()
				p.idleMinutes = min(p.idleMinutes, w.IdleMinutes)
				p.needsStaging = p.needsStaging || !w.InL1
			}
			delete(parts, at)
		}
		all = append(all, p)
	}
	return all, orphans
}

// prefixTree is the tree that wanted chunks form with their ancestors. Each root is the first chunk of a prompt.
type prefixTree struct {
	// reader provides the parent of each chunk.
	reader     TokenReader
	rooted     map[chunkRef]bool   // chunk -> whether all of its ancestors are known
	firstChild map[chunkRef]string // chunk -> hash of the child that was added first
}

// add inserts a chunk and its ancestors into the tree. It reports whether the chain of parents reaches the first
// chunk of a prompt.
func (t *prefixTree) add(chunk chunkRef) (rooted bool) {
	var visited []chunkRef
	for at := chunk; ; {
		if known, seen := t.rooted[at]; seen {
			rooted = known
			break
		}
		visited = append(visited, at)
		parent, found := t.reader.Parent(at.hash)
		if !found || parent == "" {
			rooted = found
			break
		}
		child := at.hash
		at.hash = parent
		if t.firstChild[at] == "" {
			t.firstChild[at] = child
		}
	}
	for _, at := range visited {
		t.rooted[at] = rooted
	}
	return rooted
}

// firstLeaf descends from a chunk, always to the child that was added first, and returns the leaf that it reaches.
// It returns the chunk itself if the chunk has no children.
func (t *prefixTree) firstLeaf(chunk chunkRef) chunkRef {
	for t.firstChild[chunk] != "" {
		chunk.hash = t.firstChild[chunk]
	}
	return chunk
}
