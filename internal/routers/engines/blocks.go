package engines

import (
	"math"
	"slices"
)

// maxBlockSizes limits the number of distinct block sizes in the index. A lookup probes the index once per size.
const maxBlockSizes = 16

// block is one KV cache block, shared by all engines that hold it. A block stays in the index while it has a copy or a
// child.
type block struct {
	end           promptPosition // the position after the block's last token
	size          int            // number of tokens
	parent        *block         // the preceding block; nil if there is none, or if it was not in the index
	numChildren   int            // number of blocks whose parent is this block
	copies        []blockCopy
	chunkProgress *chunkProgress // nil if the LMCache chunk hashes up to this block are unknown
	older, newer  *block         // neighbors in the index.lru list
}

// blockCopy records that one rank holds a block in one tier, for one layer group.
type blockCopy struct {
	engineHash uint64 // the hash by which the engine's events refer to the block
	cacheID    uint32 // rankCache.id
	tier       tier
	layerGroup uint8 // KV cache group of a hybrid model; see layerGroupOf
	// refCount is the number of stores minus the number of removals. It exceeds 1 if concurrent requests have computed
	// the same block, because the engine then publishes each duplicate and its removal.
	refCount uint16
}

// blockSizeCount counts the blocks of one size in the index.
type blockSizeCount struct {
	size      int // tokens per block
	numBlocks int
}

// acceptsBlockSize reports whether blocks of the given size can be stored without exceeding maxBlockSizes.
func (idx *index) acceptsBlockSize(size int) bool {
	return len(idx.blockSizes) < maxBlockSizes || idx.blockSizeIndex(size) >= 0
}

// blockSizeIndex returns the position of a block size in idx.blockSizes, or -1.
func (idx *index) blockSizeIndex(size int) int {
	return slices.IndexFunc(idx.blockSizes, func(s blockSizeCount) bool { return s.size == size })
}

// getOrCreateBlock returns the block that has size tokens and ends at end. A new block gets the given parent, which may
// be nil, and has no copies yet.
func (idx *index) getOrCreateBlock(end promptPosition, size int, parent *block) *block {
	key := end.blockKey(size)
	b := idx.blocks[key]
	if b != nil {
		return b
	}
	b = &block{end: end, size: size, parent: parent}
	idx.blocks[key] = b
	idx.lruAppend(b)
	if parent != nil {
		parent.numChildren++
	}
	i := idx.blockSizeIndex(size)
	if i < 0 {
		i = len(idx.blockSizes)
		idx.blockSizes = append(idx.blockSizes, blockSizeCount{size: size})
	}
	idx.blockSizes[i].numBlocks++
	return b
}

// addCopy records that cache c has stored block b in tier t under engineHash. If the copy already exists, addCopy
// increments its reference count. If engineHash referred to another block in that tier, b replaces that block.
func (idx *index) addCopy(b *block, c *rankCache, t tier, layerGroup uint8, engineHash uint64) {
	previous := c.blocks[t][engineHash]
	if previous == b {
		if i := b.copyIndex(c, t, layerGroup, engineHash); i >= 0 {
			if b.copies[i].refCount < math.MaxUint16 {
				b.copies[i].refCount++
			}
			return
		}
	}
	if c.blocks[t] == nil {
		c.blocks[t] = map[uint64]*block{}
	}
	c.blocks[t][engineHash] = b
	b.copies = append(b.copies, blockCopy{
		engineHash: engineHash, cacheID: c.id, tier: t, layerGroup: layerGroup, refCount: 1,
	})
	idx.numCopies++
	if previous != nil && previous != b {
		idx.deleteCopies(previous, c, t, engineHash)
	}
	if t == tierGPU {
		idx.removeFromTier(c, tierUnconfirmed, engineHash)
		if key, ok := b.lastChunkKey(); ok {
			c.gpuChunks[key] = struct{}{}
		}
	}
}

// copyIndex returns the position in b.copies of the copy with the given cache, tier, layer group and hash, or -1.
func (b *block) copyIndex(c *rankCache, t tier, layerGroup uint8, engineHash uint64) int {
	return slices.IndexFunc(b.copies, func(bc blockCopy) bool {
		return bc.engineHash == engineHash && bc.cacheID == c.id && bc.tier == t && bc.layerGroup == layerGroup
	})
}

// releaseCopy decrements the reference count of a copy. When the count reaches 0, releaseCopy removes the block from
// the tier for all layer groups, because an engine can reuse a block only if every group has it.
func (idx *index) releaseCopy(c *rankCache, t tier, layerGroup uint8, engineHash uint64) {
	if b := c.blocks[t][engineHash]; b != nil {
		if i := b.copyIndex(c, t, layerGroup, engineHash); i >= 0 && b.copies[i].refCount > 1 {
			b.copies[i].refCount--
			return
		}
	}
	idx.removeFromTier(c, t, engineHash)
}

// removeFromTier removes the block with the given engine hash from one tier of a cache, regardless of reference counts
// and layer groups. It does nothing if the tier does not have the hash.
func (idx *index) removeFromTier(c *rankCache, t tier, engineHash uint64) {
	if b := c.blocks[t][engineHash]; b != nil {
		delete(c.blocks[t], engineHash)
		idx.deleteCopies(b, c, t, engineHash)
	}
}

// deleteCopies deletes the entries of b.copies for one cache, tier and engine hash, and deletes b if it is then unused.
// The caller must already have deleted or replaced the hash in c.blocks.
func (idx *index) deleteCopies(b *block, c *rankCache, t tier, engineHash uint64) {
	numBefore := len(b.copies)
	b.copies = slices.DeleteFunc(b.copies, func(bc blockCopy) bool {
		return bc.engineHash == engineHash && bc.cacheID == c.id && bc.tier == t
	})
	idx.numCopies -= numBefore - len(b.copies)

	isOnGPU := func(bc blockCopy) bool { return bc.cacheID == c.id && bc.tier == tierGPU }
	if key, ok := b.lastChunkKey(); ok && t == tierGPU && !slices.ContainsFunc(b.copies, isOnGPU) {
		delete(c.gpuChunks, key)
	}
	idx.deleteIfUnused(b)
}

// deleteIfUnused deletes a block that has neither copies nor children, and then each ancestor that becomes unused.
func (idx *index) deleteIfUnused(b *block) {
	for b != nil && len(b.copies) == 0 && b.numChildren == 0 {
		delete(idx.blocks, b.end.blockKey(b.size))
		idx.lruRemove(b)
		i := idx.blockSizeIndex(b.size)
		idx.blockSizes[i].numBlocks--
		if idx.blockSizes[i].numBlocks == 0 {
			idx.blockSizes = slices.Delete(idx.blockSizes, i, i+1)
		}
		b = b.parent
		if b != nil {
			b.numChildren--
		}
	}
}
