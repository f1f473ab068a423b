package directory

import "github.com/kvctrl/kvctrl/coordinator/blend"

// This file records and looks up the token IDs of chunks, in the generations (generations.go) and in the prefix store
// (prefixes.go).

// ChunkTokens holds the token IDs of one chunk, and the chunk's position in its prompt.
type ChunkTokens struct {
	// Hash is the chunk's hash.
	Hash []byte
	// Offset is the index of the chunk's first token in the prompt, or -1 if unknown.
	Offset int64
	// Tokens holds the token IDs, unless Packed is set.
	Tokens []uint32
	// Packed holds the token IDs as log entries store them: Width bytes each, little endian. See PackTokens.
	Packed []byte
	// Width is the number of bytes per token ID in Packed, from 1 to 4.
	Width int
	// Parent is the hash of the preceding chunk, or empty for the first chunk of a prompt. Unless ParentKnown is true,
	// it is only the server's claim, which Directory.ResolveParents verifies and the log does not carry.
	Parent      []byte
	ParentKnown bool
}

// PackTokens appends token IDs to dst in the format of ChunkTokens.Packed. width is the number of bytes per token ID,
// which is the fewest that the largest ID needs.
func PackTokens(dst []byte, tokens []uint32) (packed []byte, width int) {
	return blend.Pack(dst, tokens)
}

// recordTokens adds the token IDs of a batch to the prefix store and, until DropGenerations, to the current generation.
// An Access batch also promotes its chunks from the previous generation. The caller is the writer and must not hold
// d.mu.
func (d *Directory) recordTokens(b *Batch) {
	d.storePrefixes(d.tokensInGenerations(b))
	d.storePrefixes(b.Contents)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.recordTokenSender(b)
	d.recordTokenlessChunk(b)
	if d.prefixStoreOnly {
		return
	}

	filter := d.fragmentFilter(d.chunkSize)
	steps := 0
	for i := range b.Contents {
		d.generations.addMissing(b.Contents[i:i+1], filter)
		steps++
		d.yieldLock(steps)
	}
	if b.Type != Access || len(d.generations.previous.byHash) == 0 {
		return
	}
	for _, run := range b.Runs {
		width := b.Families[run.Family].Width
		for hashes := run.Hashes; len(hashes) >= width; hashes = hashes[width:] {
			d.generations.promote(hashes[:width], filter)
			steps++
			d.yieldLock(steps)
		}
	}
}

// tokensInGenerations returns the token IDs that the generations hold for the chunks of a Store batch. Below format
// level 4, a proposer omits those token IDs, although the prefix store may have collected them after an eviction.
func (d *Directory) tokensInGenerations(b *Batch) []ChunkTokens {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if b.Type != Store || len(d.generations.current.byHash)+len(d.generations.previous.byHash) == 0 {
		return nil
	}
	var found []ChunkTokens
	for _, run := range b.Runs {
		width := b.Families[run.Family].Width
		for hashes := run.Hashes; len(hashes) >= width; hashes = hashes[width:] {
			hash := hashes[:width]
			chunk := d.generations.find(hash)
			if chunk == nil {
				continue
			}
			found = append(found,
				ChunkTokens{Hash: hash, Offset: chunk.Offset, Packed: chunk.Tokens, Width: chunk.Width})
		}
	}
	return found
}

// ChunkTokens returns the unpacked token IDs and the offset of the chunk with a hash, or false if they are unknown.
func (d *Directory) ChunkTokens(hash []byte) (ChunkTokens, bool) {
	if d.usesPrefixStore() {
		info, _ := d.Prefixes().Lookup(hash)
		tokenIDs, known := d.Prefixes().AppendTokens(make([]uint32, 0, info.NumTokens), hash)
		if !known {
			return ChunkTokens{}, false
		}
		return ChunkTokens{Hash: hash, Offset: info.Offset, Tokens: tokenIDs}, true
	}
	d.mu.RLock()
	chunk := d.generations.find(hash)
	d.mu.RUnlock()
	if chunk == nil {
		return ChunkTokens{}, false
	}
	tokenIDs := chunk.Append(make([]uint32, 0, chunk.Len()))
	return ChunkTokens{Hash: hash, Offset: chunk.Offset, Tokens: tokenIDs}, true
}

// TokenCount returns the number of tokens in the chunk with a hash, or false if the chunk's token IDs are unknown.
func (d *Directory) TokenCount(hash []byte) (count int, known bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		info, found := d.Prefixes().Lookup(hash)
		return info.NumTokens, found
	}
	if chunk := d.generations.find(hash); chunk != nil {
		return chunk.Len(), true
	}
	return 0, false
}
