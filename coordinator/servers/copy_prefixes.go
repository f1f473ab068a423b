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

// Texts provides the token IDs and the parent of chunks.
type Texts interface {
	// Read catches up with the directory. If ctx ends meanwhile, the Texts must not be used again.
	Read(ctx context.Context)
	// Parent returns the hash of the preceding chunk, or "" for the first chunk of a prompt. known is
	// false if the token IDs or the parent of the chunk are unknown.
	Parent(hash string) (parent string, known bool)
	// Append appends the token IDs of a chunk whose parent is known.
	Append(dst []uint32, hash string) []uint32
}

// maxParentSearch limits how long one pass of a job searches for unknown parents.
const maxParentSearch = 20 * time.Second

// storedTexts reads the replica's prefix store.
type storedTexts struct{ directory tokenView }

func (t storedTexts) Read(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, maxParentSearch)
	defer cancel()
	t.directory.Prefixes().ResolveOrphans(ctx)
}

func (t storedTexts) Parent(hash string) (parent string, known bool) {
	info, _ := t.directory.Prefixes().Lookup([]byte(hash))
	// No prefetch can load the partial chunk at the end of a prompt.
	return string(info.Parent), info.ParentKnown && int64(info.NumTokens) >= t.directory.ChunkSize()
}

func (t storedTexts) Append(dst []uint32, hash string) []uint32 {
	dst, _ = t.directory.Prefixes().AppendTokens(dst, []byte(hash))
	return dst
}

// tokenSource shares one Texts among all running drains and warm-ups.
//
// Concurrency: all methods may be called from any goroutine.
type tokenSource struct {
	open func() (Texts, error)

	mu    sync.Mutex
	texts Texts // nil while no job uses it
	users int
}

// acquire keeps the Texts open until release is called.
func (s *tokenSource) acquire() (release func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.users++
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.users--
		if s.users == 0 {
			s.texts = nil
		}
	}
}

// prefixes brings the Texts up to date and calls groupIntoPrefixes.
func (s *tokenSource) prefixes(ctx context.Context, wanted []*wantedChunk) (all []*prefix, orphans []*wantedChunk,
	err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.texts == nil {
		if s.texts, err = s.open(); err != nil {
			s.texts = nil
			return nil, nil, err
		}
	}
	s.texts.Read(ctx)
	if err := ctx.Err(); err != nil {
		s.texts = nil
		return nil, nil, err
	}
	all, orphans = groupIntoPrefixes(wanted, s.texts)
	return all, orphans, nil
}

// chain returns the hashes of a chunk and all of its ancestors, first chunk first. It reports false if
// some have been dropped from the prefix store since the chunk was planned.
func (s *tokenSource) chain(last string) (hashes []string, known bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.texts == nil {
		return nil, false
	}
	for hash := last; hash != ""; {
		hashes = append(hashes, hash)
		if hash, known = s.texts.Parent(hash); !known {
			return nil, false
		}
	}
	slices.Reverse(hashes)
	return hashes, true
}

// tokenIDs returns the token IDs of a chain of chunks. It reports false as chain does.
func (s *tokenSource) tokenIDs(hashes []string) (tokens []int64, known bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.texts == nil {
		return nil, false
	}
	var ids []uint32
	for _, hash := range hashes {
		if _, known := s.texts.Parent(hash); !known {
			return nil, false
		}
		if ids = s.texts.Append(ids[:0], hash); len(ids) == 0 {
			return nil, false
		}
		for _, id := range ids {
			tokens = append(tokens, int64(id))
		}
	}
	return tokens, true
}

// engineKind identifies the engines that can use the same chunks.
type engineKind struct {
	chunks.Space
	worldSize int
}

// chunkRef names a chunk, with all of its ranks and object groups.
type chunkRef struct {
	engineKind
	hash string
}

func refOf(c *chunks.Candidate) chunkRef {
	return chunkRef{engineKind: kindOfFamily(&c.Family), hash: c.Hash}
}

// kindOfFamily returns the kind of the engines that use the keys of a family.
func kindOfFamily(family *chunks.Family) engineKind {
	return engineKind{Space: family.Space(), worldSize: int(family.Ranks >> 24 & 0xff)}
}

// prefix is a prompt prefix that one prefetch request loads.
type prefix struct {
	last chunkRef
	// wanted lists the chunks that are copied with this prefix. An ancestor that several prefixes share
	// belongs to the first of them.
	wanted []*wantedChunk
	// wantedHashes is the number of different hashes in wanted.
	wantedHashes int
	bytes        int64
	// idleMinutes is the time since any of the wanted chunks was used.
	idleMinutes int64
	// needsStaging is true if a drained server has some of the wanted chunks only in L2.
	needsStaging bool
}

// bytesPerChunk estimates the size of one chunk of the prefix with all of its ranks.
func (p *prefix) bytesPerChunk() int64 { return max(p.bytes/int64(p.wantedHashes), 1) }

// groupIntoPrefixes returns few prefixes that together contain all wanted chunks. The order of wanted
// decides the order of the prefixes. Orphans are the chunks whose chain of ancestors is not known.
func groupIntoPrefixes(wanted []*wantedChunk, texts Texts) (all []*prefix, orphans []*wantedChunk) {
	parts := map[chunkRef][]*wantedChunk{} // chunk -> its rank blocks and object groups
	var order []chunkRef
	for _, w := range wanted {
		ref := refOf(&w.Candidate)
		if parts[ref] == nil {
			order = append(order, ref)
		}
		parts[ref] = append(parts[ref], w)
	}

	tree := prefixTree{texts: texts, rooted: map[chunkRef]bool{}, firstChild: map[chunkRef]string{}}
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
		p := &prefix{last: tree.leafBelow(ref), idleMinutes: math.MaxInt64}
		for at := p.last; at.hash != ""; at.hash, _ = texts.Parent(at.hash) {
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

// prefixTree links chunks to the beginnings of their prompts.
type prefixTree struct {
	texts      Texts
	rooted     map[chunkRef]bool   // chunk -> whether all of its ancestors are known
	firstChild map[chunkRef]string // chunk -> hash of the child that was added first
}

// add links a chunk to its ancestors, and reports whether all of them are known.
func (t *prefixTree) add(chunk chunkRef) (rooted bool) {
	var visited []chunkRef
	for at := chunk; ; {
		if known, seen := t.rooted[at]; seen {
			rooted = known
			break
		}
		visited = append(visited, at)
		parent, found := t.texts.Parent(at.hash)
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

// leafBelow follows the first children from a chunk to a leaf.
func (t *prefixTree) leafBelow(chunk chunkRef) chunkRef {
	for t.firstChild[chunk] != "" {
		chunk.hash = t.firstChild[chunk]
	}
	return chunk
}
