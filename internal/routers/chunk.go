package routers

// Tiers is a bit set of storage tiers.
type Tiers uint8

// The storage tiers, from the fastest to the slowest. Routers prefer a faster tier.
const (
	GPU  Tiers = 1 << iota // an engine's GPU memory
	CPU                    // host memory, such as an MP server's L1
	Disk                   // disk or remote storage, such as an MP server's L2
)

// ChunkID identifies a chunk. Chunks with equal IDs have the same token IDs and the same prefix.
type ChunkID struct {
	// Model is LMCache's name for the model, or the result of JoinLoRATag for a LoRA adapter.
	Model string
	// Salt is the cache_salt of the chunk's tenant.
	Salt string
	// Hash holds the raw bytes of the chunk hash.
	Hash string
}

// Chunk is one update from a Source: a chunk's position in its prompt, and the servers that currently hold the chunk.
type Chunk struct {
	ChunkID
	// Parent is the hash of the preceding chunk, or "" for the first chunk of a prompt.
	Parent string
	// Tokens holds the chunk's token IDs. Source.FollowPlacements leaves Tokens empty.
	Tokens PackedTokens
	// NumTokens is the number of tokens in the chunk. It is used only if Text is empty.
	NumTokens int
	// Copies lists the servers from which engines can load the chunk. A chunk without copies has been removed.
	Copies []Copy
}

// Copy lists the tiers in which one server holds a chunk.
type Copy struct {
	// Server is the server's instance ID.
	Server string
	// Tiers is the set of the server's tiers that hold the chunk.
	Tiers Tiers
}
