package feed

import (
	"cmp"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// Options configure a Feed.
type Options struct {
	// Directory is the coordinator plane's state. Required.
	Directory *directory.Directory
	// HashAlgorithm is the algorithm with which MP servers hash chunks (see tokens.New). Default: blake3.
	HashAlgorithm string
	// ChunkSize is used for lookups until the fleet's chunk size is known. Default: 256.
	ChunkSize int
	// TokenMemory makes Learn store token IDs if it is positive. The prefix store's limits bound what Learn keeps.
	TokenMemory int64
}

// Feed gives KV-cache-aware routers access to this replica's directory. It answers which MP servers hold a prefix of a
// prompt (Find), and streams the locations of all chunks (FollowPlacements).
//
// Concurrency: all methods may be called from any goroutine.
type Feed struct {
	// directory is this replica's state of the coordinator plane.
	directory chunkDirectory
	// prompts hashes prompts into chunks and matches them against the directory.
	prompts *prompts.Finder
	// hashWidth is the length of a chunk hash in bytes.
	hashWidth int
	// learnEnabled is true if Learn stores token IDs. Otherwise Learn only computes hashes.
	learnEnabled bool

	// tokenIDsLost is set when the token IDs of a published chunk turn out to be missing. The subscription
	// then rescans the directory, which retracts the chunk.
	tokenIDsLost atomic.Bool
}

var (
	_ routers.PrefixExtender = (*Feed)(nil)
	_ routers.Source         = (*Feed)(nil)
)

// New returns a Feed. If o.HashAlgorithm is set, New also configures the directory's prefix store with it.
//
// Errors: those of tokens.New for the algorithm.
func New(o Options) (*Feed, error) {
	f := &Feed{
		directory:    o.Directory,
		prompts:      prompts.New(o.Directory, cmp.Or(o.HashAlgorithm, tokens.Blake3), o.ChunkSize),
		learnEnabled: o.TokenMemory > 0,
	}
	hasher, err := f.prompts.For(lmcache.DefaultChunkSize) // Hasher.Next accepts chunks of any size
	if err != nil {
		return f, err
	}
	f.hashWidth = len(hasher.Next(nil, nil, []uint32{0}))
	if o.HashAlgorithm != "" {
		o.Directory.Prefixes().SetHash(hasher.Next)
	}
	return f, nil
}

// ChunkSize returns the number of tokens in a chunk, or 0 until the fleet's chunk size is known.
func (f *Feed) ChunkSize() int { return int(f.directory.ChunkSize()) }

// Learn returns the hash of the chunk with the given token IDs, which come from an engine's KV event. parent is the
// hash of the preceding chunk, or "" for the first chunk of a prompt. Only if Options.TokenMemory is positive, Learn
// also stores the token IDs in this replica's prefix store, for MP servers that report chunks without token IDs.
//
// Learn stores nothing and returns "" if the fleet's chunk size is unknown or differs from len(tokens), or if no hasher
// can be created for that size.
func (f *Feed) Learn(parent string, tokens []uint32) (hash string) {
	size := f.ChunkSize()
	if size == 0 || size != len(tokens) {
		return ""
	}
	hasher, err := f.prompts.For(size)
	if err != nil {
		return ""
	}
	if !f.learnEnabled {
		return string(hasher.Next(nil, []byte(parent), tokens))
	}
	return string(f.directory.Prefixes().Learn([]byte(parent), tokens))
}

// TokenIDs implements routers.Source. It returns the token IDs of a chunk from the prefix store, and may read from
// disk. If they are missing, it returns false and makes the subscription rescan the directory, which retracts the
// chunk.
func (f *Feed) TokenIDs(id routers.ChunkID) (routers.PackedTokens, bool) {
	hash := id.Hash[:min(f.hashWidth, len(id.Hash))] // without the tags; see namespace.chunkKey
	packed, width, ok := f.directory.Prefixes().AppendPacked(nil, []byte(hash))
	if !ok {
		f.tokenIDsLost.Store(true)
		f.directory.NotifyWatcher() // wakes the subscription
		return routers.PackedTokens{}, false
	}
	return routers.PackedTokens{Packed: packed, Width: width}, true
}
