package chunks

import "slices"

// Coverage records which chunks of a prompt each server and shared pool holds, for one set of tags and one engine
// layout. Unlike a Prefix, a Coverage includes chunks that follow a missing chunk, so that a caller can continue a
// prefix from another cache. Table.Cover fills a Coverage, and reuses its memory between scans.
type Coverage struct {
	// Owners lists the servers and shared pools that hold any of the scanned chunks.
	Owners []Owner
	// World is the world size of the engines that stored the chunks.
	World int

	allGroups uint32 // mask of all object groups in the engine layout
	numChunks int    // number of scanned chunks
}

// Owner is a server or a shared pool in a Coverage, with the chunks of the prompt that it holds.
type Owner struct {
	Instance string // server ID, or "" for a shared pool
	Backend  string // set only for a shared pool

	spans []coverageSpan // sorted by start; the owner holds nothing before the first span
}

// coverageSpan is a range of a prompt's chunks for which an owner holds the same complete object groups. The range ends
// where the owner's next span starts.
type coverageSpan struct {
	start  int                  // index of the first chunk
	groups [numTierSlots]uint32 // masks of the complete groups, indexed by anyTier, L1 and L2
}

// groupsAt returns the masks of the object groups that the owner holds completely for the chunk at an index of the
// prompt. next is the index of the next chunk at which the masks change, or numChunks if they do not.
func (o *Owner) groupsAt(chunk, numChunks int) (groups [numTierSlots]uint32, next int) {
	compareStart := func(span coverageSpan, start int) int { return span.start - start }
	nextSpan, _ := slices.BinarySearchFunc(o.spans, chunk+1, compareStart)
	if nextSpan > 0 {
		groups = o.spans[nextSpan-1].groups
	}
	if nextSpan < len(o.spans) {
		return groups, o.spans[nextSpan].start
	}
	return groups, numChunks
}

// Extend returns the usable prefix (see Table.Usable) of an engine that already has the prompt's first start chunks and
// can load more from the given owners, which are indexes in c.Owners. The lengths count from the beginning of the
// prompt, so each is at least start. The result's Instance and Backend are empty.
func (c *Coverage) Extend(start int, owners ...int) Prefix {
	// For each tier, unbroken has the groups that are complete in every chunk from start on.
	unbroken := [numTierSlots]uint32{c.allGroups, c.allGroups, c.allGroups}
	length := [numTierSlots]int{start, start, start}
	for chunk := start; chunk < c.numChunks && unbroken[anyTier] != 0; {
		var held [numTierSlots]uint32
		next := c.numChunks
		for _, i := range owners {
			groups, changesAt := c.Owners[i].groupsAt(chunk, c.numChunks)
			next = min(next, changesAt)
			for tier := range held {
				held[tier] |= groups[tier]
			}
		}
		for tier := range held {
			unbroken[tier] &= held[tier]
			if unbroken[tier] != 0 && held[tier] == c.allGroups {
				length[tier] = next
			}
		}
		chunk = next
	}
	return Prefix{Chunks: length[anyTier], L1: length[L1], L2: length[L2]}
}

// Cover scans a prompt once for each engine layout that matches the prompt's world size and hash width. After each
// scan, c holds the result and Cover calls visit, without the table's lock. The tags of p must match exactly. maxStart
// is the largest start that the caller will pass to Coverage.Extend.
func (t *Table) Cover(p Prompt, maxStart int, c *Coverage, visit func()) {
	for _, layout := range t.EnginesIn(p.Namespace) {
		worldSize := int(layout[0].worldSize())
		if layout[0].Width == p.Width && (p.World == 0 || worldSize == p.World) {
			t.fillCoverage(c, layout, p.Hashes, maxStart)
			c.World = worldSize
			visit()
		}
	}
}

// fillCoverage overwrites c with the coverage of the concatenated chunk hashes for one engine layout. The scan ends at
// the first chunk with an index of at least maxStart for which no owner holds a complete object group.
func (t *Table) fillCoverage(c *Coverage, layout []RankSet, hashes []byte, maxStart int) {
	scanner := acquireGroupScanner(layout)
	defer scanner.release()
	c.Owners = c.Owners[:0]
	c.allGroups = scanner.allGroups
	c.numChunks = 0
	t.mu.RLock()
	defer t.mu.RUnlock()
	isHeld := false
	scanner.scan(t, hashes, func(changed bool) bool {
		if changed {
			isHeld = c.recordChunk(t, scanner.owners)
		}
		c.numChunks++
		return isHeld || c.numChunks <= maxStart
	})
}

// recordChunk adds a groupScanner's results for the chunk at index c.numChunks, and starts a new span for each owner
// whose complete groups have changed. It reports whether any owner holds a complete object group of the chunk.
func (c *Coverage) recordChunk(t *Table, results []ownerGroups) (isHeld bool) {
	for i := range results {
		result := &results[i]
		if i == len(c.Owners) { // The owner is new. Reuse the spans' memory from an earlier scan, if there is any.
			key := &t.storages.entries[result.ownerID].key
			c.Owners = slices.Grow(c.Owners, 1)[:i+1]
			c.Owners[i] = Owner{Instance: key.instance, Backend: key.backend, spans: c.Owners[i].spans[:0]}
		}
		owner := &c.Owners[i]
		if n := len(owner.spans); n == 0 || owner.spans[n-1].groups != result.complete {
			owner.spans = append(owner.spans, coverageSpan{start: c.numChunks, groups: result.complete})
		}
		isHeld = isHeld || result.complete[anyTier] != 0
	}
	return isHeld
}

// appendPrefixes appends to dst the usable prefix that each owner holds by itself. Empty prefixes are omitted.
func (c *Coverage) appendPrefixes(dst []Prefix) []Prefix {
	for i := range c.Owners {
		if prefix := c.Extend(0, i); prefix.Chunks > 0 {
			prefix.Instance = c.Owners[i].Instance
			prefix.Backend = c.Owners[i].Backend
			dst = append(dst, prefix)
		}
	}
	return dst
}
