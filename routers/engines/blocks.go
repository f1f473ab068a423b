package engines

import "slices"

// admits reports whether blocks of a size can be stored.
func (x *index) admits(tokens int) bool {
	return len(x.sizes) < maxSizes || slices.ContainsFunc(x.sizes, func(s size) bool { return s.tokens == tokens })
}

// at returns the block of a size that ends there.
func (x *index) at(end spot, tokens int, parent *block) *block {
	key := end.block(tokens)
	b := x.blocks[key]
	if b != nil {
		return b
	}
	b = &block{spot: end, size: tokens, parent: parent}
	x.blocks[key] = b
	x.link(b)
	if parent != nil {
		parent.children++
	}
	i := slices.IndexFunc(x.sizes, func(s size) bool { return s.tokens == tokens })
	if i < 0 {
		i = len(x.sizes)
		x.sizes = append(x.sizes, size{tokens: tokens})
	}
	x.sizes[i].blocks++
	return b
}

// put notes that a cache has a block once more, which the engine calls so.
func (x *index) put(b *block, c *cache, t tier, group uint8, hash uint64) {
	old := c.blocks[t][hash]
	if old == b {
		if i := b.find(hash, c, t, group); i >= 0 {
			b.copies[i].times = max(b.copies[i].times, b.copies[i].times+1)
			return
		}
	}
	if c.blocks[t] == nil {
		c.blocks[t] = map[uint64]*block{}
	}
	c.blocks[t][hash] = b
	b.copies = append(b.copies, copyOf{hash, c.number, t, group, 1})
	x.copies++
	if old != nil && old != b {
		x.drop(old, c, t, hash)
	}
	if t == gpu {
		x.take(c, doubted, hash)
		if key, ok := b.chunkKey(); ok {
			c.gpuChunks[key] = struct{}{}
		}
	}
}

// find returns the index of a copy, or -1.
func (b *block) find(hash uint64, c *cache, t tier, group uint8) int {
	return slices.IndexFunc(b.copies, func(o copyOf) bool {
		return o.hash == hash && o.cache == c.number && o.tier == t && o.group == group
	})
}

// less notes that a tier has a block once less. Without it in one group of layers, the others are of no use.
func (x *index) less(c *cache, t tier, group uint8, hash uint64) {
	if b := c.blocks[t][hash]; b != nil {
		if i := b.find(hash, c, t, group); i >= 0 && b.copies[i].times > 1 {
			b.copies[i].times--
			return
		}
	}
	x.take(c, t, hash)
}

// take removes what an engine calls so from a tier, if it is there.
func (x *index) take(c *cache, t tier, hash uint64) {
	if b := c.blocks[t][hash]; b != nil {
		delete(c.blocks[t], hash)
		x.drop(b, c, t, hash)
	}
}

// drop removes the copies that their cache no longer names so.
func (x *index) drop(b *block, c *cache, t tier, hash uint64) {
	x.copies -= len(b.copies)
	b.copies = slices.DeleteFunc(b.copies, func(o copyOf) bool {
		return o.hash == hash && o.cache == c.number && o.tier == t
	})
	x.copies += len(b.copies)
	isOnGPU := func(o copyOf) bool { return o.cache == c.number && o.tier == gpu }
	if key, ok := b.chunkKey(); ok && t == gpu && !slices.ContainsFunc(b.copies, isOnGPU) {
		delete(c.gpuChunks, key)
	}
	x.release(b)
}

// release removes a block that nobody needs, and then those before it.
func (x *index) release(b *block) {
	for b != nil && len(b.copies) == 0 && b.children == 0 {
		delete(x.blocks, b.block(b.size))
		x.unlink(b)
		i := slices.IndexFunc(x.sizes, func(s size) bool { return s.tokens == b.size })
		if x.sizes[i].blocks--; x.sizes[i].blocks == 0 {
			x.sizes = slices.Delete(x.sizes, i, i+1)
		}
		if b = b.parent; b != nil {
			b.children--
		}
	}
}

// shrink forgets the oldest blocks, beginning with the ends of prompts: without its beginning,
// nothing of a prompt is of use.
func (x *index) shrink() {
	for x.bytes() > x.most {
		b := x.oldest.newer
		if b.children > 0 {
			x.unlink(b)
			x.link(b)
			continue
		}
		x.counts.Forgotten++
		for len(b.copies) > 0 {
			c := b.copies[0]
			x.take(x.caches[c.cache], c.tier, c.hash)
		}
	}
}

// bytes returns what all blocks and copies take, about.
func (x *index) bytes() int64 { return int64(len(x.blocks))*x.cost + int64(x.copies)*copyCost }

// renew makes the last n blocks of a prompt the newest, the end of it before its beginning.
func (x *index) renew(b *block, n int) {
	for ; n > 0 && b != nil; n-- {
		x.unlink(b)
		x.link(b)
		b = b.parent
	}
}

// link makes a block the newest.
func (x *index) link(b *block) {
	b.older, b.newer = x.oldest.older, &x.oldest
	b.older.newer, x.oldest.older = b, b
}

func (x *index) unlink(b *block) { b.older.newer, b.newer.older = b.newer, b.older }
