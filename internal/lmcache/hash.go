package lmcache

import (
	"encoding/binary"
	"fmt"
	"slices"
)

// DefaultChunkSize is LMCache's default chunk size, in tokens.
const DefaultChunkSize = 256

// aheadChunks is the number of chunks that a builtin Hasher hashes together after the first chunk (see
// pyTokensHash4).
const aheadChunks = 4

// Hasher computes the keys of one prompt after another with one profile and chunk size,
// chunk by chunk, so that a lookup can stop at the first miss:
//
//	h.Start(tokens, true)
//	for key, end, ok := h.Next(); ok; key, end, ok = h.Next() {
//		// key is the key of tokens[:end]
//	}
//
// Concurrency: one goroutine at a time. It is cheap to keep Hashers in a pool.
//
// Cost: NewHasher allocates the Hasher. Builtin profiles allocate nothing after that.
// Digest profiles keep one buffer of up to 10 bytes per token of a chunk, which grows when
// a longer chunk comes.
type Hasher struct {
	family    hashFamily
	noneHash  hashPrefix // the parent hash of a prompt's first chunk (LMCache's NONE_HASH)
	chunkSize int

	tokens      []int64    // the current prompt
	pos         int        // tokens hashed so far
	keepPartial bool       // whether a partial last chunk is hashed
	prev        hashPrefix // the parent hash of the next chunk

	ahead     [aheadChunks]uint64 // builtin families: precomputed token hashes of upcoming chunks
	next, end int                 // ahead[next:end] are not used yet

	buf []byte // digest families: buffer for the serialized chunk
}

// NewHasher returns a Hasher without a prompt.
//
// Errors: those of Validate for the chunk size.
func (p Profile) NewHasher(chunkSize int) (*Hasher, error) {
	if err := p.Validate(chunkSize); err != nil {
		return nil, err
	}
	return &Hasher{family: p.family, noneHash: p.none, chunkSize: chunkSize}, nil
}

// Start begins a new prompt, even if the previous one is not finished. With tail, a shorter
// last chunk counts as a chunk (always so in LMCache's own controller, but not in workers
// since 0.3.11); without, it is dropped.
//
// Ownership: tokens is read until the next Start, and never written or copied.
func (h *Hasher) Start(tokens []int64, tail bool) {
	h.tokens = tokens
	h.keepPartial = tail
	h.pos = 0
	h.next = 0
	h.end = 0
	h.prev = h.noneHash
}

// Continue makes the current prompt continue an earlier chunk instead of starting a new hash chain. Call it after
// Start and before Next.
//
// parentHash identifies the earlier chunk. For families that chain whole digests, it is that chunk's Digest. For
// all other families, it is that chunk's key as 8 big-endian bytes, and any other length is treated as a hash of 0.
func (h *Hasher) Continue(parentHash []byte) {
	h.prev = hashPrefix{}
	switch {
	case h.family.value == valueWhole && h.family.hash != hashBuiltin:
		h.prev.size = uint8(copy(h.prev.digest[:], parentHash))
	case len(parentHash) != 8:
	case h.family.hash == hashBuiltin:
		h.prev.n = pyIntHash(int64(binary.BigEndian.Uint64(parentHash)))
	default:
		h.prev.n = binary.BigEndian.Uint64(parentHash)
	}
}

// Next hashes the next chunk and returns its key and the number of tokens up to its end: it
// is the key of tokens[:end]. After the last chunk it returns false, and end is the number
// of hashed tokens.
//
// Cost: O(chunk). From the second chunk on, builtin profiles hash four chunks at a time and serve the next three
// calls from those results. A lookup that stops earlier has hashed up to three chunks too many, in the time of one.
func (h *Hasher) Next() (key Key, end int, ok bool) {
	n := min(h.chunkSize, len(h.tokens)-h.pos)
	if n <= 0 || n < h.chunkSize && !h.keepPartial {
		return 0, h.pos, false
	}
	if h.family.hash == hashBuiltin {
		key = pyLink(h.prev.n, h.tokensHash(n), h.family.extra)
		h.prev.n = pyIntHash(int64(key)) // as the next prefix, it is a Python integer
	} else {
		h.buf = appendChunk(h.buf[:0], h.family.form, h.prev, h.tokens[h.pos:h.pos+n], h.family.extra)
		h.prev, key = h.family.digestOf(h.buf)
	}
	h.pos += n
	return key, h.pos, true
}

// Digest returns the full digest of the most recently hashed chunk. The first 8 bytes are the chunk's key. The
// result is empty for families that chain 64-bit values instead of whole digests. It is valid until the next call
// on h.
func (h *Hasher) Digest() []byte { return h.prev.bytes() }

// tokensHash returns Python's hash of the next n tokens as a tuple. This hash does not
// depend on the previous chunks, so it can be computed ahead.
func (h *Hasher) tokensHash(n int) uint64 {
	if h.next < h.end {
		h.next++
		return h.ahead[h.next-1]
	}
	full := (len(h.tokens) - h.pos) / h.chunkSize
	if h.pos == 0 || full < 2 { // most misses end at the first chunk
		return pyTokensHash(h.tokens[h.pos : h.pos+n])
	}
	chunk := func(i int) []int64 {
		// With fewer than four chunks left, the last one is hashed several times, which
		// still takes less time than hashing two of them one after the other.
		from := h.pos + min(i, full-1)*h.chunkSize
		return h.tokens[from : from+h.chunkSize]
	}
	t := &h.ahead
	t[0], t[1], t[2], t[3] = pyTokensHash4(chunk(0), chunk(1), chunk(2), chunk(3))
	h.next = 1
	h.end = min(full, aheadChunks)
	return t[0]
}

// Chain returns the keys of all chunks of a prompt, for tests and tools; lookups use a
// Hasher. tail is as in Start. It panics if Validate rejects the chunk size.
func (p Profile) Chain(tokens []int64, chunkSize int, tail bool) []Key {
	h, err := p.NewHasher(chunkSize)
	if err != nil {
		panic(fmt.Sprintf("bug: chain: %v", err))
	}
	keys := make([]Key, 0, len(tokens)/chunkSize+1)
	h.Start(tokens, tail)
	for key, _, ok := h.Next(); ok; key, _, ok = h.Next() {
		keys = append(keys, key)
	}
	return keys
}

// FirstChunk hashes the first chunk of a prompt with many profiles, to find the right one.
// The zero value is ready for Reset.
//
// Concurrency: one goroutine at a time.
//
// Cost: all builtin profiles together hash the tokens once. All digest profiles with the
// same serialization serialize them once, and each runs its digest over all of it. Three
// buffers of the size of a chunk are kept.
type FirstChunk struct {
	tokens  []int64
	hashed  bool                   // whether hash is computed
	hash    uint64                 // Python's hash(tuple(tokens))
	written [formPickle + 1]bool   // by form: whether body is computed
	body    [formPickle + 1][]byte // the serialized tokens, by form
	buf     []byte
}

// Reset starts with another chunk. Ownership: tokens is read until the next Reset.
func (f *FirstChunk) Reset(tokens []int64) {
	f.tokens = tokens
	f.hashed = false
	clear(f.written[:])
}

// Key returns the first key of a chain with p. The chunk size is the length of the chunk;
// p.Validate must have accepted it.
func (f *FirstChunk) Key(p *Profile) Key {
	form := p.family.form
	if p.family.hash == hashBuiltin {
		if !f.hashed {
			f.hash = pyTokensHash(f.tokens)
			f.hashed = true
		}
		return pyLink(p.none.n, f.hash, p.family.extra)
	}
	if !f.written[form] {
		body := slices.Grow(f.body[form][:0], maxTokenBytes*len(f.tokens))
		f.body[form] = appendChunkTokens(body, form, f.tokens)
		f.written[form] = true
	}
	b := appendChunkHeader(f.buf[:0], form, p.none, len(f.tokens))
	b = append(b, f.body[form]...)
	f.buf = appendChunkTrailer(b, form, len(f.tokens), p.family.extra)
	_, key := p.family.digestOf(f.buf)
	return key
}
