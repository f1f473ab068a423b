package engines

import (
	"hash/maphash"
	"slices"
	"sync"
)

// index records which blocks are in which tier of which engine rank.
//
// The index does not key blocks by the engines' hashes, because each engine chooses its own hash function and seed.
// It computes its own key from the LoRA adapter, the cache salt, the block size, and all tokens from the start of the
// prompt to the end of the block. Equal blocks of different engines therefore share one entry, and a lookup needs only
// the prompt's tokens.
//
// Concurrency: mu guards all fields of the index, and of its caches and blocks. addCache, removeCache, applyBatch,
// handleEventGap, handleRestart and setModelIfUnknown lock mu. The callers of the other methods must hold it.
type index struct {
	mu            sync.RWMutex
	seed          maphash.Seed // seeds the hashes of promptPosition
	prefixStore   PrefixStore  // nil if the index does not track LMCache's chunks
	maxBytes      int64        // limit for estimatedBytes, above which blocks are evicted
	bytesPerBlock int64        // estimated memory per block, without its copies

	blocks     map[uint64]*block // by promptPosition.blockKey
	numCopies  int               // total length of block.copies over all blocks
	blockSizes []blockSizeCount  // the distinct sizes of the blocks; at most maxBlockSizes
	caches     []*rankCache      // by rankCache.id; nil for an unused ID
	// lru is the sentinel of a circular list of all blocks, in eviction order. lru.newer is the least recently stored
	// block, and lru.older is the most recently stored one.
	lru block

	// removedInBatch holds the blocks that the current batch has removed, by engine hash. A later event of the same
	// batch can still refer to such a block, for example to offload it.
	removedInBatch map[uint64]blockLocation
	// chunkSize is the number of tokens in an LMCache chunk, as of the current batch. It is 0 if the size is unknown
	// or prefixStore is nil.
	chunkSize int

	// hasTenants is set once any engine has stored a block with a cache salt or a LoRA adapter. From then on, an event
	// that names neither no longer proves that the block belongs to the default tenant.
	hasTenants bool
	// hasSalts is set once any engine has stored a block with a cache salt. From then on, an offloading event that
	// names only an adapter no longer proves that the block belongs to the default tenant.
	hasSalts bool
	// connectorBlockSize is the block size of the latest event for the connector tier, or 0 if there was none.
	connectorBlockSize int

	counts Counters
}

// rankCache is the index's view of the caches of one data-parallel rank of an engine.
type rankCache struct {
	pod *pod
	id  uint32 // position in index.caches
	// blocks maps a tier and an engine hash to the block that the rank holds there. The map of an empty tier may be
	// nil.
	blocks [numTiers]map[uint64]*block
	// fullGroups has one bit for each layer group that caches whole prompts. windowGroups has one bit for each group
	// that caches only a part, such as a sliding window. A group is in neither set until the engine has stored a
	// readable block of it.
	fullGroups, windowGroups uint64
	// gpuChunks is the set of LMCache chunks whose last token is in one of the rank's GPU blocks.
	gpuChunks map[chunkKey]struct{}
}

// newIndex returns an empty index that uses at most about maxBytes of memory. prefixStore may be nil.
func newIndex(maxBytes int64, prefixStore PrefixStore) *index {
	idx := &index{
		seed:           maphash.MakeSeed(),
		prefixStore:    prefixStore,
		maxBytes:       maxBytes,
		bytesPerBlock:  blockBytes,
		blocks:         map[uint64]*block{},
		removedInBatch: map[uint64]blockLocation{},
	}
	idx.lru.older = &idx.lru
	idx.lru.newer = &idx.lru
	if prefixStore != nil {
		idx.bytesPerBlock += chunkProgressBytes
	}
	return idx
}

// addCache registers an empty cache for one rank of p, under the lowest unused ID.
func (idx *index) addCache(p *pod) *rankCache {
	idx.mu.Lock()
	defer idx.mu.Unlock()
	id := slices.Index(idx.caches, nil)
	if id < 0 {
		id = len(idx.caches)
		idx.caches = append(idx.caches, nil)
	}
	c := &rankCache{pod: p, id: uint32(id), gpuChunks: map[chunkKey]struct{}{}}
	idx.caches[id] = c
	return c
}

// removeCache removes a cache and all of its copies from the index, and frees the cache's ID.
func (idx *index) removeCache(c *rankCache) {
	idx.mu.Lock()
	defer idx.mu.Unlock()
	idx.clearAllTiers(c)
	idx.caches[c.id] = nil
}

// handleEventGap moves all GPU blocks of a cache to tierUnconfirmed, because lost events may have removed any of them.
func (idx *index) handleEventGap(c *rankCache) {
	idx.mu.Lock()
	defer idx.mu.Unlock()
	idx.counts.Gaps++
	for engineHash, b := range c.blocks[tierGPU] {
		idx.addCopy(b, c, tierUnconfirmed, 0, engineHash)
		idx.removeFromTier(c, tierGPU, engineHash)
	}
}

// handleRestart removes all blocks of a cache, because the rank's process has exited or is presumed to have exited.
func (idx *index) handleRestart(c *rankCache) {
	idx.mu.Lock()
	defer idx.mu.Unlock()
	idx.counts.Restarts++
	idx.clearAllTiers(c)
}

// setModelIfUnknown sets the model name of a pod, unless the pod already has one.
func (idx *index) setModelIfUnknown(p *pod, model string) {
	idx.mu.Lock()
	defer idx.mu.Unlock()
	if p.model == "" {
		p.model = model
	}
}

// clearAllTiers removes all copies of a cache.
func (idx *index) clearAllTiers(c *rankCache) {
	for t := range numTiers {
		idx.clearTier(c, t)
	}
}

// clearTier removes all copies in one tier of a cache, and releases the tier's map.
func (idx *index) clearTier(c *rankCache, t tier) {
	for engineHash := range c.blocks[t] {
		idx.removeFromTier(c, t, engineHash)
	}
	c.blocks[t] = nil
}
