package engines

// The estimated memory of the index's data structures, in bytes, including their map entries.
const (
	blockBytes         = 128 // one block
	chunkProgressBytes = 112 // one block's chunkProgress
	copyBytes          = 48  // one blockCopy
)

// estimatedBytes returns the approximate memory of all blocks and copies.
func (idx *index) estimatedBytes() int64 {
	return int64(len(idx.blocks))*idx.bytesPerBlock + int64(idx.numCopies)*copyBytes
}

// evictToLimit evicts the least recently stored blocks until the index fits into maxBytes. It evicts only blocks
// without children, because the rest of a prompt is useless without its start.
func (idx *index) evictToLimit() {
	for idx.estimatedBytes() > idx.maxBytes {
		oldest := idx.lru.newer
		if oldest.numChildren > 0 {
			idx.lruRemove(oldest)
			idx.lruAppend(oldest)
			continue
		}
		idx.counts.Forgotten++
		for len(oldest.copies) > 0 {
			bc := oldest.copies[0]
			idx.removeFromTier(idx.caches[bc.cacheID], bc.tier, bc.engineHash)
		}
	}
}

// markRecentlyStored moves b and its ancestors, numBlocks blocks in total, to the most recent end of the LRU list. Each
// parent becomes more recent than its child, so that a prompt is evicted from its end.
func (idx *index) markRecentlyStored(b *block, numBlocks int) {
	for ; numBlocks > 0 && b != nil; numBlocks-- {
		idx.lruRemove(b)
		idx.lruAppend(b)
		b = b.parent
	}
}

// lruAppend inserts a block at the most recent end of the LRU list.
func (idx *index) lruAppend(b *block) {
	b.older = idx.lru.older
	b.newer = &idx.lru
	b.older.newer = b
	idx.lru.older = b
}

// lruRemove removes a block from the LRU list.
func (idx *index) lruRemove(b *block) {
	b.older.newer = b.newer
	b.newer.older = b.older
}
