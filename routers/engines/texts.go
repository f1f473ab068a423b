package engines

import "slices"

// Texts learns the tokens of LMCache's chunks, which LMCache does not always tell.
//
// Concurrency: called by any goroutine. It must not wait, nor ask the Engines anything.
type Texts interface {
	// ChunkSize returns the number of tokens in a chunk, or 0 while it is unknown.
	ChunkSize() int
	// Learn takes the tokens of a chunk and the hash of the one before it, "" for the first one of
	// a prompt. It returns the chunk's own hash, or "" if it cannot.
	Learn(parent string, tokens []uint32) (hash string)
}

// text is what a block contributes to chunks.
type text struct {
	chunk string   // hash of the last chunk that ends in or before the block
	rest  []uint32 // tokens of the block after that chunk
}

// chunkKey identifies an LMCache chunk of one tenant and adapter.
type chunkKey struct {
	scope uint64
	hash  string
}

// chunkKey returns the last chunk that ends in the block, or false if none does or its hash is unknown.
func (b *block) chunkKey() (chunkKey, bool) {
	if b.text == nil || len(b.text.rest) >= b.size {
		return chunkKey{}, false
	}
	return chunkKey{scope: b.scope, hash: b.text.chunk}, true
}

// name tells the chunks that end in a block whose text is new.
func (x *index) name(b *block, tokens []uint32) {
	if x.chunk == 0 || b.text != nil {
		return
	}
	begun := (b.end - b.size) % x.chunk // tokens of the first chunk that come before the block
	t := text{rest: tokens}
	if b.end > b.size {
		if b.parent == nil || b.parent.text == nil {
			return
		}
		t.chunk = b.parent.text.chunk
	}
	if begun+b.size >= x.chunk {
		all := make([]uint32, begun, begun+b.size)
		if !b.parent.rest(all) {
			return
		}
		for all = append(all, tokens...); len(all) >= x.chunk; all = all[x.chunk:] {
			if t.chunk = x.texts.Learn(t.chunk, all[:x.chunk]); t.chunk == "" {
				return
			}
			x.counts.Texts++
		}
		t.rest = all
	}
	t.rest = slices.Clone(t.rest)
	b.text = &t
}

// rest fills tokens with those at the end of b, and reports whether all are known.
func (b *block) rest(tokens []uint32) bool {
	for len(tokens) > 0 {
		if b == nil || b.text == nil || len(b.text.rest) == 0 {
			return false
		}
		known := b.text.rest[max(0, len(b.text.rest)-len(tokens)):]
		tokens = tokens[:len(tokens)-copy(tokens[len(tokens)-len(known):], known)]
		b = b.parent
	}
	return true
}
