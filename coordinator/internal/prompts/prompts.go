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

// Finder finds prompts in a directory.
//
// Concurrency: any number of goroutines.
type Finder struct {
	*tokens.Sized
	directory *directory.Directory
	likely    int
}

// New returns a Finder. likely is the chunk size until the fleet has bound its own; 0 for LMCache's default.
func New(d *directory.Directory, algorithm string, likely int) *Finder {
	return &Finder{Sized: tokens.NewSized(algorithm), directory: d, likely: cmp.Or(likely, tokens.DefaultChunkSize)}
}

// ChunkSize returns the fleet's, or the one that it will probably have.
func (f *Finder) ChunkSize() int { return cmp.Or(int(f.directory.ChunkSize()), f.likely) }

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

// keepHashes is up to which size the memory of hashes is kept.
const keepHashes = 1 << 20

// Small reports whether the memory is worth keeping.
func (s *Search) Small() bool { return cap(s.Hashes) <= keepHashes }

// Prompt returns the chunks that were hashed, as those of some engine.
func (s *Search) Prompt(space chunks.Space, world int) chunks.Prompt {
	return chunks.Prompt{Space: space, World: world, Width: s.Width, Hashes: s.Hashes}
}

// Hash hashes the whole chunks of a prompt.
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
