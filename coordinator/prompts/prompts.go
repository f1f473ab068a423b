// Package prompts computes the usable prefix of a prompt for MP servers and their engines. POST /query,
// /directory/match and /directory/diagnose all call Finder.Match, so their results agree.
//
// The usable prefix is the run of chunks at the start of a prompt that an engine can load instead of computing. An MP
// server is an LMCache multiprocess server, with an L1 tier in CPU memory and an L2 tier in storage. A shared pool is
// an L2 backend that several servers mount. A variant is one of the sets of tags under which a model's chunks are
// stored. A coverage (chunks.Coverage) records which servers and pools hold which chunks of the prompt, for one variant
// and one engine layout. Match processes one coverage at a time, the current coverage, and keeps the longest prefixes.
package prompts

import (
	"cmp"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// Finder hashes prompts and looks up their chunks in a directory. It is safe for concurrent use.
type Finder struct {
	// Sized provides the chunk hasher for each chunk size.
	*tokens.Sized
	// directory records which servers and shared pools hold which chunks.
	directory Directory
	// defaultChunkSize is the number of tokens per chunk to assume until the fleet's chunk size is known.
	defaultChunkSize int
}

// New returns a Finder for the directory d. algorithm names the chunk hash algorithm. defaultChunkSize, in tokens,
// applies until the fleet's chunk size is known; 0 selects LMCache's default.
func New(d Directory, algorithm string, defaultChunkSize int) *Finder {
	return &Finder{Sized: tokens.NewSized(algorithm), directory: d,
		defaultChunkSize: cmp.Or(defaultChunkSize, lmcache.DefaultChunkSize)}
}

// ChunkSize returns the fleet's chunk size, or the Finder's default if the fleet's chunk size is not known yet.
func (f *Finder) ChunkSize() int { return cmp.Or(int(f.directory.ChunkSize()), f.defaultChunkSize) }

// Search holds the chunk hashes of a prompt and the results of Finder.Match. It reuses its memory between prompts.
type Search struct {
	// Size is the number of tokens per chunk.
	Size int
	// Width is the number of bytes per hash, or 0 if the prompt is shorter than one chunk.
	Width int
	// Hashes holds the concatenated hashes of the prompt's complete chunks, in order.
	Hashes []byte

	// Servers holds the result of Match for each server, in no particular order. A server's prefixes may all be 0.
	Servers []ServerMatch
	// Pools holds the result of Match for each shared pool with a non-empty prefix, in no particular order.
	Pools []PoolMatch
	// Shortfalls lists the servers that hold a longer prefix than their multi-node engine can load.
	Shortfalls []directory.Shortfall

	// scratch holds the buffers that Match reuses between calls.
	scratch
}

// maxPooledHashBytes is the largest capacity of Search.Hashes for which a Search is returned to a pool.
const maxPooledHashBytes = 1 << 20

// Small reports whether the Search's buffers are small enough to return it to a pool.
func (s *Search) Small() bool { return cap(s.Hashes) <= maxPooledHashBytes }

// Prompt returns the hashed chunks as a prompt in the given namespace and world size.
func (s *Search) Prompt(space chunks.Namespace, world int) chunks.Prompt {
	return chunks.Prompt{Namespace: space, World: world, Width: s.Width, Hashes: s.Hashes}
}

// Hash splits the token IDs of a prompt into chunks, and sets s.Size, s.Width and s.Hashes. An incomplete last chunk is
// ignored. Hash returns an error if no hasher can be created for the algorithm and the chunk size.
func (f *Finder) Hash(ids []uint32, s *Search) error {
	h, err := f.For(f.ChunkSize())
	if err != nil {
		return err
	}
	s.hash(h, ids)
	return nil
}

func (s *Search) hash(h *tokens.Hasher, ids []uint32) {
	s.Size = h.ChunkSize()
	s.Width = 0
	s.Hashes = h.Hashes(s.Hashes[:0], ids)
	if n := len(ids) / s.Size; n > 0 {
		s.Width = len(s.Hashes) / n
	}
}
