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

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// Blake3 is the name of LMCache's default hash algorithm.
const Blake3 = "blake3"

// Hasher computes chunk hashes with one algorithm and chunk size. It is safe for concurrent use.
type Hasher struct {
	chunkSize int
	blake3    bool
	profile   lmcache.Profile // used for all algorithms other than blake3
}

// New returns a Hasher. It returns an error for an algorithm whose hashes cannot be reproduced. The algorithms are:
//   - blake3.
//   - builtin: Python's hash function, on servers without vLLM. Such servers also use it for every other name.
//   - builtin@seed=N, or sha256, sha256_cbor, xxhash or xxhash_cbor followed by @seed=TEXT: on servers with vLLM, where
//     the seed is the value of PYTHONHASHSEED.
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
			root = builtinRootHash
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

// builtinRootHash is the parent hash of a first chunk on servers without vLLM: Python's hash of (0, (0,), None).
const builtinRootHash = "int=-2674670255092364915"

// ChunkSize returns the number of tokens in a chunk.
func (h *Hasher) ChunkSize() int { return h.chunkSize }

// Hashes appends the hashes of all complete chunks of ids to dst. All hashes have the same length.
func (h *Hasher) Hashes(dst []byte, ids []uint32) []byte {
	return h.appendChain(dst, nil, ids, h.chunkSize)
}

// HashesAfter is like Hashes for the rest of a prompt. parent is the hash of the preceding chunk, and may be in dst.
func (h *Hasher) HashesAfter(dst, parent []byte, ids []uint32) []byte {
	return h.appendChain(dst, parent, ids, h.chunkSize)
}

// Next appends the hash of a single chunk of any length to dst. parent is the hash of the preceding chunk, or nil for
// the first chunk of a prompt.
func (h *Hasher) Next(dst, parent []byte, ids []uint32) []byte {
	return h.appendChain(dst, parent, ids, len(ids))
}

// appendChain appends the chained hashes of the complete chunks of ids. The chain starts at parent, or at the root hash
// if parent is empty.
func (h *Hasher) appendChain(dst, parent []byte, ids []uint32, chunkSize int) []byte {
	if len(ids) < chunkSize { // This check also bounds the buffer below by the length of the prompt.
		return dst
	}
	if !h.blake3 {
		return h.appendPythonChain(dst, parent, ids, chunkSize)
	}
	memory := buffers.Get().(*[]byte)
	defer buffers.Put(memory)
	hash := blake3RootHash
	if len(parent) > 0 {
		hash = [blake3Size]byte{}
		copy(hash[:], parent)
	}
	*memory = slices.Grow((*memory)[:0], max(minBufferBytes, blake3Size+4*chunkSize))
	b := (*memory)[:blake3Size+4*chunkSize]
	dst = slices.Grow(dst, len(ids)/max(chunkSize, 1)*blake3Size)
	for ; len(ids) >= chunkSize && chunkSize > 0; ids = ids[chunkSize:] {
		copy(b, hash[:])
		putBigEndian(b[blake3Size:], ids[:chunkSize])
		hash = blake3.Sum256(b)
		dst = append(dst, hash[:]...)
	}
	return dst
}

// putBigEndian writes four bytes for each ID to dst.
func putBigEndian(dst []byte, ids []uint32) {
	for ; len(ids) >= 4 && len(dst) >= 16; ids, dst = ids[4:], dst[16:] {
		binary.BigEndian.PutUint64(dst, uint64(ids[0])<<32|uint64(ids[1]))
		binary.BigEndian.PutUint64(dst[8:], uint64(ids[2])<<32|uint64(ids[3]))
	}
	for i, id := range ids {
		binary.BigEndian.PutUint32(dst[4*i:], id)
	}
}

const (
	blake3Size     = 32
	minBufferBytes = 16 << 10
)

// buffers holds the input buffers for blake3: a parent hash followed by a chunk's token IDs. The library avoids a copy
// if a buffer's capacity is at least minBufferBytes.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

// blake3RootHash is the parent hash of a first chunk: the hash of (0, (0,)), encoded as 8 and 4 zero bytes.
var blake3RootHash = blake3.Sum256(make([]byte, 12))

// pythonChain is the reusable state of appendPythonChain for one Hasher and chunk size.
type pythonChain struct {
	*lmcache.Hasher
	owner     *Hasher
	chunkSize int
	ids       []int64
}

var pythonChains = sync.Pool{New: func() any { return new(pythonChain) }}

// appendPythonChain is appendChain for the algorithms that hash Python's representation of numbers and tuples.
func (h *Hasher) appendPythonChain(dst, parent []byte, ids []uint32, chunkSize int) []byte {
	chain := pythonChains.Get().(*pythonChain)
	defer pythonChains.Put(chain)
	if chain.owner != h || chain.chunkSize != chunkSize {
		hasher, err := h.profile.NewHasher(chunkSize)
		if err != nil {
			return dst // No server supports this chunk size.
		}
		chain.Hasher = hasher
		chain.owner = h
		chain.chunkSize = chunkSize
	}
	wide := slices.Grow(chain.ids[:0], len(ids))[:len(ids)]
	for i, id := range ids {
		wide[i] = int64(id)
	}
	chain.ids = wide
	chain.Start(wide, false)
	if len(parent) > 0 {
		chain.Continue(parent)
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

// Sized caches the Hasher for a fleet whose chunk size is not known at startup. It is safe for concurrent use.
type Sized struct {
	algorithm string
	cached    atomic.Pointer[Hasher] // the most recently requested Hasher
}

// NewSized returns a Sized for an algorithm. See New for the names of the algorithms.
func NewSized(algorithm string) *Sized { return &Sized{algorithm: algorithm} }

// Algorithm returns the name that was passed to NewSized.
func (s *Sized) Algorithm() string { return s.algorithm }

// For returns the Hasher for a chunk size.
func (s *Sized) For(chunkSize int) (*Hasher, error) {
	if h := s.cached.Load(); h != nil && h.ChunkSize() == chunkSize {
		return h, nil
	}
	h, err := New(s.algorithm, chunkSize)
	if err != nil {
		return nil, fmt.Errorf("hash chunks: %w", err)
	}
	s.cached.Store(h)
	return h, nil
}
