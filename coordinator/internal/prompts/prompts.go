// Package prompts computes the usable prefix of a prompt for MP servers and their engines. POST /query,
// /directory/match and /directory/diagnose all call Finder.Match, so their results agree.
//
// Callers: coordinator/api, coordinator/feed.
package prompts

import (
	"cmp"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// Finder hashes prompts and looks up their chunks in a directory. It is safe for concurrent use.
type Finder struct {
	*tokens.Sized
	directory        Directory
	defaultChunkSize int
}

// New returns a Finder. defaultChunkSize applies until the fleet's chunk size is known; 0 selects LMCache's default.
func New(d Directory, algorithm string, defaultChunkSize int) *Finder {
	return &Finder{Sized: tokens.NewSized(algorithm), directory: d,
		defaultChunkSize: cmp.Or(defaultChunkSize, tokens.DefaultChunkSize)}
}

// ChunkSize returns the fleet's chunk size, or the Finder's default if the fleet's chunk size is not known yet.
func (f *Finder) ChunkSize() int { return cmp.Or(int(f.directory.ChunkSize()), f.defaultChunkSize) }

// Search holds the chunk hashes of a prompt and the results of Finder.Match. It reuses its memory between prompts.
type Search struct {
	Size   int // tokens per chunk
	Width  int // bytes per hash; 0 if the prompt is shorter than a chunk
	Hashes []byte

	// Servers and Pools are the results of Match, in no particular order. Some servers may have only zeros.
	Servers []ServerMatch
	Pools   []PoolMatch
	// Shortfalls lists the servers that hold a longer prefix than their multi-node engine can load.
	Shortfalls []directory.Shortfall

	scratch
}

// maxPooledHashBytes is the largest hash buffer with which a Search is reused.
const maxPooledHashBytes = 1 << 20

// Small reports whether the Search's buffers are small enough to return it to a pool.
func (s *Search) Small() bool { return cap(s.Hashes) <= maxPooledHashBytes }

// Prompt returns the hashed chunks as a prompt in the given namespace and world size.
func (s *Search) Prompt(space chunks.Space, world int) chunks.Prompt {
	return chunks.Prompt{Space: space, World: world, Width: s.Width, Hashes: s.Hashes}
}

// Hash stores the hashes of a prompt's complete chunks in s.
func (f *Finder) Hash(ids []uint32, s *Search) error {
	h, err := f.For(f.ChunkSize())
	if err != nil {
		return err
	}
	s.Size, s.Width, s.Hashes = h.ChunkSize(), 0, h.Hashes(s.Hashes[:0], ids)
	if n := len(ids) / s.Size; n > 0 {
		s.Width = len(s.Hashes) / n
	}
	return nil
}
