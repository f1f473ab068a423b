package chunks

import "slices"

// Coverage records which chunks of a prompt each server and shared pool holds, for one set of tags and one engine
// layout. Unlike a Prefix, a Coverage includes chunks that follow a missing chunk, so that a caller can continue a
// prefix from another cache. A Coverage reuses its memory between scans.
type Coverage struct {
	// Owners lists the servers and shared pools that hold any of the scanned chunks.
	Owners []Owner

	groupMask uint32 // one bit per object group of the layout
	numChunks int    // number of scanned chunks
}

// Owner is a server or a shared pool in a Coverage.
type Owner struct {
	Instance string // "" for a shared pool
	Backend  string // set only for a shared pool

	spans []span // sorted by start; the owner holds nothing before the first span
}

// span is a run of chunks of which an owner holds the same object groups. It ends where the next span starts.
type span struct {
	start  int
	groups [3]uint32 // complete groups in any tier, in L1 and in L2
}

// groupsAt returns the groups that the owner holds of a chunk, and the index of the next chunk at which they change.
func (o *Owner) groupsAt(chunk, numChunks int) (groups [3]uint32, next int) {
	i, _ := slices.BinarySearchFunc(o.spans, chunk+1, func(s span, start int) int { return s.start - start })
	if i > 0 {
		groups = o.spans[i-1].groups
	}
	if i < len(o.spans) {
		return groups, o.spans[i].start
	}
	return groups, numChunks
}

// Extend returns how far an engine gets that already has the first start chunks and can load from the given owners,
// which are indexes in c.Owners. The result counts chunks from the beginning of the prompt, and is at least start.
// Its Instance and Backend are empty.
func (c *Coverage) Extend(start int, owners ...int) Prefix {
	unbroken := [3]uint32{c.groupMask, c.groupMask, c.groupMask} // groups that are held from start on
	end := [3]int{start, start, start}
	for chunk := start; chunk < c.numChunks && unbroken[0] != 0; {
		var held [3]uint32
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
			if unbroken[tier] != 0 && held[tier] == c.groupMask {
				end[tier] = next
			}
		}
		chunk = next
	}
	return Prefix{Chunks: end[0], L1: end[L1], L2: end[L2]}
}

// Cover scans a prompt once for each engine layout that fits p, and calls visit with each result. The tags of p must
// match exactly. maxStart is the largest start that the caller passes to Coverage.Extend. visit runs without the
// table's lock.
func (t *Table) Cover(p Prompt, maxStart int, c *Coverage, visit func()) {
	for _, parts := range t.EnginesIn(p.Space) {
		world := int(parts[0].Ranks >> 24)
		if parts[0].Width == p.Width && (p.World == 0 || world == p.World) {
			t.cover(parts, p.Hashes, maxStart, c)
			visit()
		}
	}
}

// cover fills c. The scan ends at the first chunk from maxStart on that no owner holds.
func (t *Table) cover(parts []Part, hashes []byte, maxStart int, c *Coverage) {
	scan := newLook(parts)
	defer scan.end()
	c.Owners, c.groupMask, c.numChunks = c.Owners[:0], scan.groups, 0
	t.mu.RLock()
	defer t.mu.RUnlock()
	isHeld := false
	scan.chunks(t, hashes, func(changed bool) bool {
		if changed {
			isHeld = c.record(t, scan.all)
		}
		c.numChunks++
		return isHeld || c.numChunks <= maxStart
	})
}

// record adds the holdings of the next chunk, and reports whether any owner holds a complete group of the chunk.
func (c *Coverage) record(t *Table, holdings []holding) (isHeld bool) {
	for i := range holdings {
		h := &holdings[i]
		if i == len(c.Owners) {
			key := &t.places.all[h.owner].key
			c.Owners = slices.Grow(c.Owners, 1)[:i+1]
			c.Owners[i] = Owner{Instance: key.instance, Backend: key.backend, spans: c.Owners[i].spans[:0]}
		}
		owner := &c.Owners[i]
		if n := len(owner.spans); n == 0 || owner.spans[n-1].groups != h.whole {
			owner.spans = append(owner.spans, span{start: c.numChunks, groups: h.whole})
		}
		isHeld = isHeld || h.whole[0] != 0
	}
	return isHeld
}

// appendPrefixes appends the prefix that each owner holds by itself.
func (c *Coverage) appendPrefixes(into []Prefix) []Prefix {
	for i := range c.Owners {
		if p := c.Extend(0, i); p.Chunks > 0 {
			p.Instance, p.Backend = c.Owners[i].Instance, c.Owners[i].Backend
			into = append(into, p)
		}
	}
	return into
}
