package engines

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// defaultChunkSize is LMCache's default chunk size in tokens. The index uses it to recognize the events of LMCache's
// connector until the fleet's chunk size is known.
const defaultChunkSize = 256

// blockLocation is the result of resolving an engine hash: the position and size of the block that the hash refers to.
type blockLocation struct {
	end   promptPosition // the position after the block's last token
	size  int            // number of tokens
	block *block         // nil if the current batch has removed the block
}

// applyBatch applies a batch of events to the cache of the rank that sent it. It reports whether routers need a resync
// of the pod, because the engine has cleared its cache or has started to publish a tier other than the GPU.
func (idx *index) applyBatch(c *rankCache, batch *kvevents.Batch) (needsResync bool) {
	idx.mu.Lock()
	defer idx.mu.Unlock()
	publishedBefore := c.pod.publishedTiers
	idx.chunkSize = 0
	if idx.prefixStore != nil {
		idx.chunkSize = idx.prefixStore.ChunkSize()
	}
	c.pod.updateFirstRank(c, batch.Rank)
	idx.counts.Senseless += uint64(batch.Lost)
	for i := range batch.Events {
		e := &batch.Events[i]
		switch e.Kind {
		case kvevents.Stored:
			idx.counts.Stored++
			idx.applyStored(c, e)
		case kvevents.Removed:
			idx.counts.Removed++
			idx.applyRemoved(c, e)
		case kvevents.Cleared:
			idx.counts.Cleared++
			idx.applyCleared(c)
			needsResync = true
		}
	}
	clear(idx.removedInBatch)
	changedTiers := c.pod.publishedTiers ^ publishedBefore
	return needsResync || changedTiers&^routers.GPU != 0
}

// layerGroupOf returns the KV cache group of an event, modulo 64 so that it fits the bit sets of rankCache. A hybrid
// model has one group per kind of layer; other models have only group 0.
func layerGroupOf(e *kvevents.Event) uint8 { return uint8(e.Group % 64) }

// applyStored applies a BlockStored event, and then evicts blocks if the index exceeds its memory limit. It ignores the
// events of layer groups that cache only a part of each prompt.
func (idx *index) applyStored(c *rankCache, e *kvevents.Event) {
	t := tierOf(e)
	idx.hasTenants = idx.hasTenants || e.Salt != "" || e.LoRA != ""
	idx.hasSalts = idx.hasSalts || e.Salt != ""
	if idx.isFromConnector(c, t, e) {
		c.pod.publishedTiers |= t.routerTier()
		if t == tierCPU && idx.hasUnknownScope(c, e) {
			t = tierConnector
			idx.connectorBlockSize = e.BlockSize
		}
	}
	if t != tierConnector {
		cachesWholePrompts := c.classifyLayerGroup(t, e)
		if !cachesWholePrompts {
			idx.counts.Partial++
			return
		}
	}
	if t == tierGPU {
		c.pod.publishedTiers |= routers.GPU
	}
	if len(e.Tokens) == 0 {
		idx.storeByHash(c, t, e)
	} else {
		idx.storeWithTokens(c, t, e)
	}
	idx.evictToLimit()
}

// isFromConnector reports whether a BlockStored event for tier t comes from LMCache's connector, and not from vLLM. The
// connector's blocks are whole chunks and have no attention type. vLLM's own offloading may look the same, but reuses
// the hashes of the GPU blocks.
func (idx *index) isFromConnector(c *rankCache, t tier, e *kvevents.Event) bool {
	if t != tierCPU && t != tierDisk {
		return false
	}
	if e.BlockSize != cmp.Or(idx.chunkSize, defaultChunkSize) || e.Attention != "" {
		return false
	}
	isGPUHash := func(engineHash uint64) bool {
		return c.blocks[tierGPU][engineHash] != nil || c.blocks[tierUnconfirmed][engineHash] != nil
	}
	return !slices.ContainsFunc(e.Hashes, isGPUHash)
}

// hasUnknownScope reports whether neither a connector event nor its parent block identifies the tenant and LoRA adapter
// of the event's blocks.
func (idx *index) hasUnknownScope(c *rankCache, e *kvevents.Event) bool {
	if e.HasParent {
		parent, known := idx.resolveHash(c, tierConnector, e.Parent)
		return !known || parent.end.scope == unknownScope
	}
	return e.Salt == "" && e.LoRA == ""
}

// classifyLayerGroup adds the layer group of a BlockStored event to c.fullGroups or c.windowGroups, according to the
// event's attention type, and reports whether the group caches whole prompts. Offloading events may omit the attention
// type, so they inherit it from the group's GPU events.
func (c *rankCache) classifyLayerGroup(t tier, e *kvevents.Event) (cachesWholePrompts bool) {
	groupBit := uint64(1) << layerGroupOf(e)
	switch e.Attention {
	case "":
		cachesWholePrompts = t == tierGPU || c.windowGroups&groupBit == 0
	case "full_attention", "mla_attention", "sink_full_attention":
		cachesWholePrompts = true
	}
	if cachesWholePrompts {
		c.fullGroups |= groupBit
		c.windowGroups &^= groupBit
	} else {
		c.fullGroups &^= groupBit
		c.windowGroups |= groupBit
	}
	return cachesWholePrompts
}

// storeWithTokens adds the blocks of a BlockStored event that carries token IDs to tier t. It ignores the event if the
// position of the blocks in their prompt is unknown or is not a multiple of the block size.
func (idx *index) storeWithTokens(c *rankCache, t tier, e *kvevents.Event) {
	parent, known := idx.resolveParent(c, t, e)
	if !known || !idx.acceptsBlockSize(e.BlockSize) || parent.end.numTokens%e.BlockSize != 0 {
		idx.counts.Unplaced++
		return
	}
	if t == tierGPU {
		idx.confirmGPUPrefix(c, parent.block)
	}
	// The last e.Other blocks depend on more than their tokens, such as an image, so no lookup can match them.
	engineHashes := e.Hashes[:len(e.Hashes)-min(e.Other, len(e.Hashes))]
	position := parent.end
	last := parent.block
	for i, engineHash := range engineHashes {
		tokens := e.Tokens[i*e.BlockSize : (i+1)*e.BlockSize]
		position = position.advance(tokens)
		last = idx.getOrCreateBlock(position, e.BlockSize, last)
		idx.recordChunks(last, tokens)
		idx.addCopy(last, c, t, layerGroupOf(e), engineHash)
	}
	idx.markRecentlyStored(last, len(engineHashes))
}

// resolveParent returns the location of the block that precedes the blocks of a BlockStored event. For an event without
// a parent, the location is the start of the prompt and has no block. resolveParent returns false if the parent or the
// tenant is unknown.
func (idx *index) resolveParent(c *rankCache, t tier, e *kvevents.Event) (blockLocation, bool) {
	if e.HasParent {
		return idx.resolveHash(c, t, e.Parent)
	}
	start := blockLocation{end: idx.promptStart(e.LoRA, e.Salt)}
	if t == tierConnector {
		start.end.scope = unknownScope
		return start, true
	}
	if t == tierGPU || e.Salt != "" {
		return start, true
	}
	// vLLM's offloading events omit the salt, but the GPU block with the same hash has it.
	if original, known := idx.resolveHash(c, tierGPU, e.Hashes[0]); known {
		start.end.scope = original.end.scope
		return start, true
	}
	isDefaultTenant := !idx.hasTenants || e.LoRA != "" && !idx.hasSalts
	return start, isDefaultTenant
}

// storeByHash adds the blocks of a BlockStored event without token IDs to tier t. Each hash must be known from another
// tier. An offloaded block may be larger than the original, and then has the hash of its last part. A block size of 0
// means the original's size.
func (idx *index) storeByHash(c *rankCache, t tier, e *kvevents.Event) {
	for _, engineHash := range e.Hashes {
		original, known := idx.resolveHash(c, t, engineHash)
		size := cmp.Or(e.BlockSize, original.size)
		if !known || !idx.acceptsBlockSize(size) || original.end.numTokens%size != 0 {
			idx.counts.Unplaced++
			continue
		}
		b := idx.getOrCreateBlock(original.end, size, nil)
		idx.addCopy(b, c, t, layerGroupOf(e), engineHash)
		idx.markRecentlyStored(b, 1)
	}
}

// resolveHash returns the location of the block that a rank calls engineHash, or false if the hash is unknown. It
// searches the preferred tier, then the other tiers, and then the blocks that the current batch has removed.
func (idx *index) resolveHash(c *rankCache, preferred tier, engineHash uint64) (blockLocation, bool) {
	b := c.blocks[preferred][engineHash]
	for t := tierGPU; b == nil && t < numTiers; t++ {
		b = c.blocks[t][engineHash]
	}
	if b != nil {
		return blockLocation{end: b.end, size: b.size, block: b}, true
	}
	removed, known := idx.removedInBatch[engineHash]
	return removed, known
}

// confirmGPUPrefix moves b and its ancestors from tierUnconfirmed back to tierGPU. It is called when the engine stores
// a GPU block after b, which proves that the whole prefix is in GPU memory. b may be nil.
func (idx *index) confirmGPUPrefix(c *rankCache, b *block) {
	isUnconfirmed := func(bc blockCopy) bool { return bc.cacheID == c.id && bc.tier == tierUnconfirmed }
	for ; b != nil; b = b.parent {
		i := slices.IndexFunc(b.copies, isUnconfirmed)
		if i < 0 {
			return
		}
		idx.addCopy(b, c, tierGPU, 0, b.copies[i].engineHash)
	}
}

// applyRemoved applies a BlockRemoved event. The removed blocks stay resolvable until the end of the batch.
func (idx *index) applyRemoved(c *rankCache, e *kvevents.Event) {
	layerGroup := layerGroupOf(e)
	for _, engineHash := range e.Hashes {
		t := tierOf(e)
		if t == tierCPU && c.blocks[tierConnector][engineHash] != nil {
			t = tierConnector
		} else if c.fullGroups&(1<<layerGroup) == 0 {
			continue // all groups use the same hashes, but only the full groups are indexed
		}
		if b := c.blocks[t][engineHash]; b != nil {
			idx.removedInBatch[engineHash] = blockLocation{end: b.end, size: b.size}
		}
		idx.releaseCopy(c, t, layerGroup, engineHash)
		if t == tierGPU {
			idx.removeFromTier(c, tierUnconfirmed, engineHash)
		}
	}
}

// applyCleared applies an AllBlocksCleared event, which empties the engine's own caches. LMCache's chunks survive the
// event, so they stay in the index, although routers forget them.
func (idx *index) applyCleared(c *rankCache) {
	idx.clearTier(c, tierGPU)
	idx.clearTier(c, tierUnconfirmed)
	idx.clearTier(c, tierCPU)
	diskBelongsToLMCache := c.pod.publishedTiers&routers.Disk != 0
	if !diskBelongsToLMCache {
		idx.clearTier(c, tierDisk)
	}
}
