package routing

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// LMCache's defaults for the eviction from L1.
const (
	DefaultWatermark     = 0.8
	DefaultEvictionRatio = 0.2
)

// CacheSize describes the cache of one server.
type CacheSize struct {
	Capacity int64 // in bytes, or in tokens if ChunkBytes is nil
	// ChunkBytes has the size of a chunk for each model of the trace.
	ChunkBytes []int64
	// When its usage reaches Watermark, a cache evicts EvictionRatio of its contents. With a ratio of 0, it evicts only
	// what exceeds the watermark.
	Watermark, EvictionRatio float64
}

// caches are the LRU caches of all servers. A prompt is evicted from its end, as in LMCache.
type caches struct {
	size    CacheSize
	models  []trace.Model
	used    []int64 // by server
	holders []int32 // by segment: the first of the entries that hold it, or none
	// entries is the storage of all lists, whose links are indexes into it. Entry i, for each server i, is the head of
	// that server's circular LRU list: head.newer is the oldest entry, and head.older is the newest.
	entries []entry
	free    int32   // the first unused entry, linked by nextHolder
	sources []int32 // scratch space of serve: the entry that serves each segment of the path, or none
	// fromPeers is the part of the last hit of serve that peers supplied.
	fromPeers int32
}

// none ends a list of holders or of unused entries. Entry 0 is the head of an LRU list, so it is in neither kind of
// list, and has no tokens.
const none = 0

// entry is a segment, or the beginning of one, on a server.
type entry struct {
	segment, server, model int32
	tokens                 int32 // less than the segment's length if its end has been evicted
	nextHolder             int32 // the entry of another server for the same segment
	older, newer           int32 // neighbors in the server's LRU list
}

func newCaches(t *trace.Trace, servers int, size CacheSize) *caches {
	c := &caches{
		size: size, models: t.Models, used: make([]int64, servers), holders: make([]int32, t.Segments()),
		entries: make([]entry, servers),
	}
	c.clear()
	return c
}

// clear empties all caches.
func (c *caches) clear() {
	for _, e := range c.entries[len(c.used):] {
		c.holders[e.segment] = none
	}
	c.entries = c.entries[:len(c.used)]
	c.free = none
	for server := range c.entries {
		c.entries[server] = entry{older: int32(server), newer: int32(server)}
	}
	clear(c.used)
}

// empty empties the cache of one server.
func (c *caches) empty(server int) {
	for c.used[server] > 0 {
		c.evictOldest(int32(server), c.used[server])
	}
}

// match sets cached to the length of the prefix that each server holds.
func (c *caches) match(path []trace.Segment, cached []int32) {
	clear(cached)
	for _, segment := range path {
		continued := false
		for id := c.holders[segment.ID]; id != none; id = c.entries[id].nextHolder {
			if e := &c.entries[id]; cached[e.server] == segment.Start {
				cached[e.server] += e.tokens
				continued = true
			}
		}
		if !continued {
			return
		}
	}
}

// serve runs a request on a server, and returns the length of the prefix that was cached. The server stores what it
// computes.
func (c *caches) serve(server, model int32, path []trace.Segment, p2p bool) (hit int32) {
	c.sources = c.sources[:0]
	c.fromPeers = 0
	for _, segment := range path {
		source := c.find(segment.ID, server)
		if hit == segment.Start { // All earlier segments were cached.
			longest := source
			if p2p && c.entries[source].tokens < segment.End-segment.Start {
				longest = c.findLongest(segment.ID)
				c.fromPeers += c.entries[longest].tokens - c.entries[source].tokens
			}
			hit += c.entries[longest].tokens
			if hit == segment.End {
				source = longest // If this is a peer's entry, the server stores no copy.
			}
		}
		c.sources = append(c.sources, source)
	}

	// Touch the segments in reverse order, so that the end of the prompt is evicted first.
	for i, segment := range slices.Backward(path) {
		id := c.sources[i]
		if id == none {
			id = c.add(entry{segment: segment.ID, server: server, model: model})
		} else {
			c.unlink(id)
		}
		c.linkAsNewest(id)
		c.resize(&c.entries[id], segment.End-segment.Start)
	}
	c.evict(server)
	return hit
}

// find returns a server's entry for a segment, or none.
func (c *caches) find(segment, server int32) int32 {
	id := c.holders[segment]
	for id != none && c.entries[id].server != server {
		id = c.entries[id].nextHolder
	}
	return id
}

// findLongest returns the longest entry of any server for a segment, or none.
func (c *caches) findLongest(segment int32) (longest int32) {
	for id := c.holders[segment]; id != none; id = c.entries[id].nextHolder {
		if c.entries[id].tokens > c.entries[longest].tokens {
			longest = id
		}
	}
	return longest
}

// evict evicts from a server's cache until it no longer exceeds the watermark.
func (c *caches) evict(server int32) {
	limit := c.size.Watermark * float64(c.size.Capacity)
	for c.used[server] > 0 {
		used := float64(c.used[server])
		switch {
		case c.size.EvictionRatio > 0 && used >= limit:
			c.evictOldest(server, int64(used*c.size.EvictionRatio))
		case used > limit:
			c.evictOldest(server, int64(used-limit))
		default:
			return
		}
	}
}

// evictOldest evicts the least recently used chunks up to a total size of amount, but always at least one chunk.
func (c *caches) evictOldest(server int32, amount int64) {
	for first := true; c.used[server] > 0; first = false {
		id := c.entries[server].newer
		e := &c.entries[id]
		if cost := c.cost(e.model, e.tokens); cost <= amount {
			amount -= cost
			c.used[server] -= cost
			c.remove(id)
			continue
		}
		// The entry is larger than the remaining amount, so only its end is evicted.
		chunkTokens := int32(c.models[e.model].ChunkSize)
		chunkCost := c.cost(e.model, chunkTokens)
		chunks := min(amount/chunkCost, int64(e.tokens/chunkTokens))
		if chunks <= 0 && !first {
			return
		}
		chunks = max(chunks, 1)
		amount -= chunks * chunkCost
		c.resize(e, e.tokens-int32(chunks)*chunkTokens)
		if e.tokens == 0 {
			c.remove(id)
		}
	}
}

// cost returns the size of some whole chunks of a model, in the unit of the capacity.
func (c *caches) cost(model, tokens int32) int64 {
	if c.size.ChunkBytes == nil {
		return int64(tokens)
	}
	return int64(tokens/int32(c.models[model].ChunkSize)) * c.size.ChunkBytes[model]
}

func (c *caches) resize(e *entry, tokens int32) {
	if tokens != e.tokens {
		c.used[e.server] += c.cost(e.model, tokens-e.tokens)
		e.tokens = tokens
	}
}

func (c *caches) add(e entry) int32 {
	id := c.free
	if id == none {
		id = int32(len(c.entries))
		c.entries = append(c.entries, entry{})
	}
	c.free = c.entries[id].nextHolder
	e.nextHolder = c.holders[e.segment]
	c.holders[e.segment] = id
	c.entries[id] = e
	return id
}

func (c *caches) remove(id int32) {
	c.unlink(id)
	e := &c.entries[id]
	link := &c.holders[e.segment]
	for *link != id {
		link = &c.entries[*link].nextHolder
	}
	*link = e.nextHolder
	e.nextHolder = c.free
	c.free = id
}

func (c *caches) unlink(id int32) {
	e := &c.entries[id]
	c.entries[e.older].newer = e.newer
	c.entries[e.newer].older = e.older
}

func (c *caches) linkAsNewest(id int32) {
	e := &c.entries[id]
	head := &c.entries[e.server]
	e.older, e.newer = head.older, e.server
	c.entries[head.older].newer = id
	head.older = id
}
