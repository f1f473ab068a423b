package routers

import (
	"context"
	"encoding/binary"
	"slices"
)

// Tiers is a set of storage tiers.
type Tiers uint8

// Routers prefer GPU to CPU, and CPU to Disk.
const (
	GPU Tiers = 1 << iota
	CPU
	Disk
)

// ChunkID identifies a chunk. Chunks with equal IDs have the same token IDs and the same prefix.
type ChunkID struct {
	// Model is the model's name, or the result of Adapter for a LoRA adapter. Salt is the cache_salt.
	Model, Salt string
	// Hash holds the raw bytes of the chunk hash.
	Hash string
}

// Chunk is the state of a chunk at one point in time.
type Chunk struct {
	ChunkID
	// Parent is the hash of the preceding chunk, or "" for the first chunk of a prompt.
	Parent string
	// Text holds the token IDs. LazySource.FollowPlacements leaves Text empty and sets NumTokens instead.
	Text      Text
	NumTokens int
	// Copies lists the servers from which engines can load the chunk. A chunk without copies has been removed.
	Copies []Copy
}

// Copy lists the tiers in which one server holds a chunk.
type Copy struct {
	Server string
	Tiers  Tiers
}

// Text holds the token IDs of a chunk, packed as little-endian integers of Width bytes. A Text is
// immutable and can be shared.
type Text struct {
	Packed []byte
	Width  int
}

// Len returns the number of tokens.
func (t Text) Len() int {
	if t.Width == 0 {
		return 0
	}
	return len(t.Packed) / t.Width
}

// Append appends the tokens.
func (t Text) Append(dst []uint32) []uint32 {
	dst = slices.Grow(dst, t.Len())
	b, mask := t.Packed, uint32(1<<(8*t.Width)-1)
	for ; len(b) >= max(4, t.Width); b = b[t.Width:] {
		dst = append(dst, binary.LittleEndian.Uint32(b)&mask)
	}
	for ; len(b) > 0; b = b[t.Width:] { // the last few IDs, which are too close to the end for a 4-byte load
		var token uint32
		for i, digit := range b[:t.Width] {
			token |= uint32(digit) << (8 * i)
		}
		dst = append(dst, token)
	}
	return dst
}

// Source reports which servers hold which chunks.
type Source interface {
	// Follow calls update with every chunk whose token IDs and parent are known, and then with every
	// chunk that changes, until ctx ends. If a chunk and its parent are both new, the parent comes
	// first. Changes may be delayed and coalesced, but the last update of a chunk is always its current
	// state. Calls to update do not overlap, and update must not retain the slice. The source's memory
	// does not grow while update is slow.
	Follow(ctx context.Context, update func([]Chunk)) error
}

// LazySource is a Source that provides token IDs on demand, so that a subscriber does not have to keep
// the token IDs of all chunks in memory.
type LazySource interface {
	Source
	// FollowPlacements is like Follow, but sets Chunk.NumTokens instead of Chunk.Text.
	FollowPlacements(ctx context.Context, update func([]Chunk)) error
	// TokenIDs returns the token IDs of a chunk, or false if they are no longer available. It may read
	// from disk, and may be called from any goroutine.
	TokenIDs(id ChunkID) (Text, bool)
}

// Ancestor describes a chunk that precedes a cached chunk in a prompt, whether or not a server holds it.
type Ancestor struct {
	// Parent and NumTokens are as in Chunk.
	Parent    string
	NumTokens int
	// ChunkHash holds the raw bytes of LMCache's hash. ChunkID.Hash may also include tags.
	ChunkHash string
	// InSharedPool is true if all of the given servers can load the chunk from a shared pool.
	InSharedPool bool
}

// AncestorSource is a Source that can describe the chunks that are missing from the start of a server's prefixes.
type AncestorSource interface {
	Source
	// Ancestor returns false if the chunk's token IDs or parent are unknown. It may be called from any goroutine, and
	// does not read from disk.
	Ancestor(id ChunkID, servers []string) (Ancestor, bool)
}
