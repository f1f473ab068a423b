package engines

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
)

// defaultChunkSize is LMCache's default. It identifies the connector's events until the fleet's chunk size is known.
const defaultChunkSize = 256

// apply applies a batch of events to a cache. It reports whether routers need a resync of the pod, because the engine
// has cleared its cache or has started to publish a tier other than the GPU.
func (x *index) apply(c *cache, b *kvevents.Batch) (needsResync bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	publishedBefore := c.pod.publishedTiers
	x.chunk = 0
	if x.texts != nil {
		x.chunk = x.texts.ChunkSize()
	}
	c.pod.noteRank(c, b.Rank)
	x.counts.Senseless += uint64(b.Lost)
	for i := range b.Events {
		switch e := &b.Events[i]; e.Kind {
		case kvevents.Stored:
			x.counts.Stored++
			x.applyStored(c, e)
		case kvevents.Removed:
			x.counts.Removed++
			x.applyRemoved(c, e)
		case kvevents.Cleared:
			x.counts.Cleared++
			x.applyCleared(c)
			needsResync = true
		}
	}
	clear(x.removed)
	return needsResync || (c.pod.publishedTiers^publishedBefore)&^routers.GPU != 0
}

// group returns the layer group of an event.
func group(e *kvevents.Event) uint8 { return uint8(e.Group % 64) }

func (x *index) applyStored(c *cache, e *kvevents.Event) {
	t := tierOf(e)
	x.hasTenants = x.hasTenants || e.Salt != "" || e.LoRA != ""
	x.hasSalts = x.hasSalts || e.Salt != ""
	if x.isFromConnector(c, t, e) {
		c.pod.publishedTiers |= 1 << t
		if t == cpu && x.hasUnknownScope(c, e) {
			t, x.connectorSize = connector, e.BlockSize
		}
	}
	if t != connector && !c.noteGroup(t, e) {
		x.counts.Partial++
		return
	}
	if t == gpu {
		c.pod.publishedTiers |= routers.GPU
	}
	if len(e.Tokens) == 0 {
		x.storeByHash(c, t, e)
	} else {
		x.storeWithTokens(c, t, e)
	}
	x.shrink()
}

// isFromConnector reports whether LMCache's connector has published an event. The connector's blocks are whole chunks
// and have no kind of attention. vLLM's own offloading may look the same, but reuses the hashes of the GPU blocks.
func (x *index) isFromConnector(c *cache, t tier, e *kvevents.Event) bool {
	if t != cpu && t != disk || e.BlockSize != cmp.Or(x.chunk, defaultChunkSize) || e.Attention != "" {
		return false
	}
	return !slices.ContainsFunc(e.Hashes, func(hash uint64) bool {
		return c.blocks[gpu][hash] != nil || c.blocks[doubted][hash] != nil
	})
}

// hasUnknownScope reports whether neither an event nor its parent shows the tenant and adapter of its blocks.
func (x *index) hasUnknownScope(c *cache, e *kvevents.Event) bool {
	if e.HasParent {
		parent, known := x.locate(c, connector, e.Parent)
		return !known || parent.scope == unknownScope
	}
	return e.Salt == "" && e.LoRA == ""
}

// noteGroup records the kind of an event's layer group, and reports whether the group keeps whole prompts. Offloading
// events may omit the kind, so they inherit it from the group's GPU events.
func (c *cache) noteGroup(t tier, e *kvevents.Event) (isFull bool) {
	bit := uint64(1) << group(e)
	switch e.Attention {
	case "":
		isFull = t == gpu || c.windowGroups&bit == 0
	case "full_attention", "mla_attention", "sink_full_attention":
		isFull = true
	}
	if isFull {
		c.fullGroups |= bit
		c.windowGroups &^= bit
	} else {
		c.fullGroups &^= bit
		c.windowGroups |= bit
	}
	return isFull
}

// storeWithTokens stores the blocks of an event that has token IDs.
func (x *index) storeWithTokens(c *cache, t tier, e *kvevents.Event) {
	start, known := x.startOf(c, t, e)
	if !known || !x.admits(e.BlockSize) || start.end%e.BlockSize != 0 {
		x.counts.Unplaced++
		return
	}
	at, parent := start.spot, start.block
	if t == gpu {
		x.restore(c, parent)
	}
	hashes := e.Hashes[:len(e.Hashes)-min(e.Other, len(e.Hashes))]
	for i, hash := range hashes {
		tokens := e.Tokens[i*e.BlockSize : (i+1)*e.BlockSize]
		at = at.after(tokens)
		parent = x.at(at, e.BlockSize, parent)
		x.name(parent, tokens)
		x.put(parent, c, t, group(e), hash)
	}
	x.renew(parent, len(hashes))
}

// startOf returns the position before the first block of an event, or false if the position is unknown.
func (x *index) startOf(c *cache, t tier, e *kvevents.Event) (location, bool) {
	if e.HasParent {
		return x.locate(c, t, e.Parent)
	}
	start := location{spot: x.begin(e.LoRA, e.Salt)}
	if t == connector {
		start.scope = unknownScope
	}
	if t == connector || t == gpu || e.Salt != "" {
		return start, true
	}
	// vLLM's offloading events omit the salt, but the GPU block with the same hash has it.
	if original, known := x.locate(c, gpu, e.Hashes[0]); known {
		start.scope = original.scope
		return start, true
	}
	return start, !x.hasTenants || e.LoRA != "" && !x.hasSalts
}

// storeByHash stores the blocks of an event without token IDs, which must be known from another tier. Such a block may
// be larger than the original, and then has the hash of its last part. A block size of 0 means the original's size.
func (x *index) storeByHash(c *cache, t tier, e *kvevents.Event) {
	for _, hash := range e.Hashes {
		original, known := x.locate(c, t, hash)
		size := cmp.Or(e.BlockSize, original.size)
		if !known || !x.admits(size) || original.end%size != 0 {
			x.counts.Unplaced++
			continue
		}
		b := x.at(original.spot, size, nil)
		x.put(b, c, t, group(e), hash)
		x.renew(b, 1)
	}
}

// locate finds one of an engine's block hashes. It searches the preferred tier first.
func (x *index) locate(c *cache, preferred tier, hash uint64) (location, bool) {
	b := c.blocks[preferred][hash]
	for t := 0; b == nil && t < len(c.blocks); t++ {
		b = c.blocks[t][hash]
	}
	if b != nil {
		return location{spot: b.spot, size: b.size, block: b}, true
	}
	removed, known := x.removed[hash]
	return removed, known
}

// restore moves a block and its ancestors from the doubted tier back to the GPU. An engine that continues a prompt has
// the whole prefix in GPU memory.
func (x *index) restore(c *cache, b *block) {
	for ; b != nil; b = b.parent {
		i := slices.IndexFunc(b.copies, func(one copyOf) bool { return one.cache == c.number && one.tier == doubted })
		if i < 0 {
			return
		}
		x.put(b, c, gpu, 0, b.copies[i].hash)
	}
}

func (x *index) applyRemoved(c *cache, e *kvevents.Event) {
	for _, hash := range e.Hashes {
		t := tierOf(e)
		if t == cpu && c.blocks[connector][hash] != nil {
			t = connector
		} else if c.fullGroups&(1<<group(e)) == 0 {
			continue // all groups use the same hashes, but only the full groups are indexed
		}
		if b := c.blocks[t][hash]; b != nil {
			x.removed[hash] = location{spot: b.spot, size: b.size}
		}
		x.less(c, t, group(e), hash)
		if t == gpu {
			x.take(c, doubted, hash)
		}
	}
}

// applyCleared empties the engine's own caches. LMCache's chunks survive, although routers forget them.
func (x *index) applyCleared(c *cache) {
	x.empty(c, gpu)
	x.empty(c, doubted)
	x.empty(c, cpu)
	if c.pod.publishedTiers&routers.Disk == 0 {
		x.empty(c, disk)
	}
	c.pod.cleared = true
}
