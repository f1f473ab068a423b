package tokens

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"lukechampine.com/blake3"

	"github.com/kvctrl/kvctrl/lmcache"
)

// Blake3 is LMCache's default algorithm.
const Blake3 = "blake3"

// DefaultChunkSize is LMCache's default, in tokens.
const DefaultChunkSize = lmcache.DefaultChunkSize

// Hasher hashes sequences with one algorithm and chunk size.
//
// Concurrency: any number of goroutines.
type Hasher struct {
	chunkSize int
	blake3    bool
	profile   lmcache.Profile // unless it is blake3
}

// New returns a Hasher. Algorithms are blake3, and those that servers only have with or only
// without vLLM:
//
//   - builtin: Python's own hash. Servers without vLLM use it for any other name, too.
//   - builtin@seed=N, and sha256, sha256_cbor, xxhash or xxhash_cbor @seed=TEXT: with vLLM, and
//     PYTHONHASHSEED set to that.
//
// Errors: what cannot be reproduced, with the reason.
func New(algorithm string, chunkSize int) (*Hasher, error) {
	h := &Hasher{chunkSize: chunkSize}
	if chunkSize < 1 {
		return nil, fmt.Errorf("chunk size %d: want at least 1", chunkSize)
	}
	if algorithm == Blake3 {
		h.blake3 = true
		return h, nil
	}
	name, root, seeded := strings.Cut(algorithm, "@")
	switch name {
	case "builtin":
		name = "builtin-none"
		if !seeded {
			root = zeros
		}
	case "sha256_cbor_64bit": // vLLM's old name
		name = "sha256_cbor-bytes-none"
	case "sha256", "sha256_cbor", "xxhash", "xxhash_cbor":
		name += "-bytes-none"
	default:
		return nil, fmt.Errorf("unknown algorithm %q: want blake3, builtin, sha256, sha256_cbor, xxhash or xxhash_cbor",
			algorithm)
	}
	if root == "" {
		return nil, errors.New("no seed: with vLLM, and PYTHONHASHSEED unset, every server hashes differently; " +
			"without vLLM, servers use builtin")
	}
	var err error
	if h.profile, err = lmcache.ParseProfile(name + "@" + root); err == nil {
		err = h.profile.Validate(chunkSize)
	}
	if err != nil {
		return nil, err
	}
	return h, nil
}

// zeros is what the first chunk continues without vLLM: Python's hash of (0, (0,), None).
const zeros = "int=-2674670255092364915"

// ChunkSize returns the number of tokens in a chunk.
func (h *Hasher) ChunkSize() int { return h.chunkSize }

// Hashes appends the hashes of all whole chunks. They are equally long.
func (h *Hasher) Hashes(dst []byte, ids []uint32) []byte { return h.after(dst, nil, ids, h.chunkSize) }

// Next appends the hash of one chunk, however long it is, given that of the chunk before it: nil
// for the first of a sequence.
func (h *Hasher) Next(dst, before []byte, ids []uint32) []byte {
	return h.after(dst, before, ids, len(ids))
}

func (h *Hasher) after(dst, before []byte, ids []uint32, chunkSize int) []byte {
	if len(ids) < chunkSize { // the buffer below has the size of a chunk, which only the prompt's length bounds
		return dst
	}
	if !h.blake3 {
		return h.python(dst, before, ids, chunkSize)
	}
	memory := buffers.Get().(*[]byte)
	defer buffers.Put(memory)
	hash := beginning
	if len(before) > 0 {
		hash = [blake3Size]byte{}
		copy(hash[:], before)
	}
	*memory = slices.Grow((*memory)[:0], max(inPlace, blake3Size+4*chunkSize))
	b := (*memory)[:blake3Size+4*chunkSize]
	dst = slices.Grow(dst, len(ids)/max(chunkSize, 1)*blake3Size)
	for ; len(ids) >= chunkSize && chunkSize > 0; ids = ids[chunkSize:] {
		copy(b, hash[:])
		words := b[blake3Size:]
		for _, id := range ids[:chunkSize] {
			binary.BigEndian.PutUint32(words, id)
			words = words[4:]
		}
		hash = blake3.Sum256(b)
		dst = append(dst, hash[:]...)
	}
	return dst
}

const (
	blake3Size = 32
	inPlace    = 16 << 10
)

// buffers have what blake3 hashes: the previous hash and the tokens of a chunk. With a capacity of inPlace, the library
// reads it in place.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

// beginning is what the first chunk of a sequence continues: the hash of (0, (0,)), 8 bytes and 4.
var beginning = blake3.Sum256(make([]byte, 12))

// python hashes with the functions that need Python's forms of numbers and tuples.
func (h *Hasher) python(dst, before []byte, ids []uint32, chunkSize int) []byte {
	chain, err := h.profile.NewHasher(chunkSize)
	if err != nil {
		return dst // no server has chunks that are so long
	}
	wide := make([]int64, len(ids))
	for i, id := range ids {
		wide[i] = int64(id)
	}
	chain.Start(wide, false)
	if len(before) > 0 {
		chain.Continue(before)
	}
	for key, _, ok := chain.Next(); ok; key, _, ok = chain.Next() {
		if d := chain.Digest(); len(d) > 0 {
			dst = append(dst, d...)
		} else {
			dst = binary.BigEndian.AppendUint64(dst, uint64(key))
		}
	}
	return dst
}

// Sized has the Hasher of a fleet, whose chunk size is bound late, and then stays.
//
// Concurrency: any number of goroutines.
type Sized struct {
	algorithm string
	now       atomic.Pointer[Hasher]
}

// NewSized takes an algorithm as New does.
func NewSized(algorithm string) *Sized { return &Sized{algorithm: algorithm} }

// Algorithm returns the name that New got.
func (s *Sized) Algorithm() string { return s.algorithm }

// For returns the Hasher for a chunk size.
func (s *Sized) For(chunkSize int) (*Hasher, error) {
	if h := s.now.Load(); h != nil && h.ChunkSize() == chunkSize {
		return h, nil
	}
	h, err := New(s.algorithm, chunkSize)
	if err != nil {
		return nil, fmt.Errorf("hash chunks: %w", err)
	}
	s.now.Store(h)
	return h, nil
}
