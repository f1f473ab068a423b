package routers

import "context"

// Source is a change feed of chunk placements. Package publish turns the feed into KV events. Token IDs are loaded on
// demand, so that a subscriber does not have to keep those of all chunks in memory.
type Source interface {
	// FollowPlacements calls update with every chunk whose token IDs and parent are known, and then with every chunk
	// that changes, until ctx ends. If a chunk and its parent are both new, the parent comes first. Changes may be
	// delayed and coalesced, but the last update of a chunk is always the chunk's current state.
	//
	// Calls to update do not overlap, and update must not retain the slice. A slow update does not make the source
	// buffer more changes.
	FollowPlacements(ctx context.Context, update func([]Chunk)) error
	// TokenIDs returns the token IDs of a chunk, or false if they are no longer available. TokenIDs may read from
	// disk, and may be called from any goroutine.
	TokenIDs(id ChunkID) (PackedTokens, bool)
	// Ancestor describes the chunk with the given ID, from the point of view of the given servers. It returns false if
	// the chunk's token IDs or parent are unknown. Ancestor may be called from any goroutine, and does not read from
	// disk.
	Ancestor(id ChunkID, servers []string) (Ancestor, bool)
}

// Ancestor describes a chunk that precedes a cached chunk in a prompt, whether or not a server holds the ancestor.
type Ancestor struct {
	// Parent is the hash of the ancestor's own parent, or "" if the ancestor is the first chunk of the prompt.
	Parent string
	// NumTokens is the number of tokens in the ancestor.
	NumTokens int
	// ChunkHash holds the raw bytes of LMCache's chunk hash. Unlike ChunkID.Hash, ChunkHash never includes tags.
	ChunkHash string
	// InSharedPool is true if all servers that were passed to Source.Ancestor can load the chunk from a shared
	// pool.
	InSharedPool bool
}
