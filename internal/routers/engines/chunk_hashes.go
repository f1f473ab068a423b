package engines

import "slices"

// PrefixStore records the token IDs of LMCache's chunks. MP servers do not always report token IDs, so the index
// assembles them from the engines' blocks.
//
// Concurrency: the methods are called from any goroutine, while the index is locked. They must not block, and must not
// call methods of Engines.
type PrefixStore interface {
	// ChunkSize returns the number of tokens in a chunk, or 0 while the size is unknown.
	ChunkSize() int
	// Learn records the token IDs of one chunk, and returns the chunk's hash, or "" if the hash cannot be computed.
	// parent is the hash of the preceding chunk, or "" for the first chunk of a prompt.
	Learn(parent string, tokens []uint32) (hash string)
}

// chunkProgress is the state of LMCache's chunk hash chain at the end of a block. The block's children continue the
// chain from this state.
type chunkProgress struct {
	// lastChunkHash is the hash of the last chunk that ends in or before the block, or "" if there is none.
	lastChunkHash string
	// trailingTokens holds the block's tokens that follow that chunk, and belong to a chunk that is still incomplete.
	trailingTokens []uint32
}

// chunkKey identifies an LMCache chunk of one tenant and LoRA adapter.
type chunkKey struct {
	scope uint64 // as in promptPosition
	hash  string // raw bytes of LMCache's chunk hash
}

// lastChunkKey returns the key of the last chunk that ends inside the block. It returns false if no chunk ends there,
// or if the chunk's hash is unknown.
func (b *block) lastChunkKey() (chunkKey, bool) {
	if b.chunkProgress == nil || len(b.chunkProgress.trailingTokens) >= b.size {
		return chunkKey{}, false
	}
	return chunkKey{scope: b.end.scope, hash: b.chunkProgress.lastChunkHash}, true
}

// recordChunks passes each chunk that ends inside block b to the prefix store, and sets b.chunkProgress. tokens holds
// the block's token IDs. recordChunks does nothing if the block was already processed, or if the chunk size or the
// tokens before the block are unknown.
func (idx *index) recordChunks(b *block, tokens []uint32) {
	if idx.chunkSize == 0 || b.chunkProgress != nil {
		return
	}
	blockStart := b.end.numTokens - b.size
	progress := chunkProgress{trailingTokens: tokens}
	if blockStart > 0 {
		if b.parent == nil || b.parent.chunkProgress == nil {
			return
		}
		progress.lastChunkHash = b.parent.chunkProgress.lastChunkHash
	}

	numCarried := blockStart % idx.chunkSize // tokens of the current chunk that are in earlier blocks
	if numCarried+b.size >= idx.chunkSize {
		pending := make([]uint32, numCarried, numCarried+b.size)
		if !copyTrailingTokens(pending, b.parent) {
			return
		}
		pending = append(pending, tokens...)
		for len(pending) >= idx.chunkSize {
			progress.lastChunkHash = idx.prefixStore.Learn(progress.lastChunkHash, pending[:idx.chunkSize])
			if progress.lastChunkHash == "" {
				return
			}
			idx.counts.LearnedChunks++
			pending = pending[idx.chunkSize:]
		}
		progress.trailingTokens = pending
	}
	progress.trailingTokens = slices.Clone(progress.trailingTokens)
	b.chunkProgress = &progress
}

// copyTrailingTokens fills dst with the last len(dst) tokens of the prefix that ends with block b. It collects them
// from the trailingTokens of b and its ancestors, and returns false if some are not available.
func copyTrailingTokens(dst []uint32, b *block) bool {
	for len(dst) > 0 {
		if b == nil || b.chunkProgress == nil || len(b.chunkProgress.trailingTokens) == 0 {
			return false
		}
		trailing := b.chunkProgress.trailingTokens
		n := min(len(trailing), len(dst))
		copy(dst[len(dst)-n:], trailing[len(trailing)-n:])
		dst = dst[:len(dst)-n]
		b = b.parent
	}
	return true
}
