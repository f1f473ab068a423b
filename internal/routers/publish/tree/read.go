package tree

import (
	"cmp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/osutil/slabmap"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// Item describes the events that a reader must send for one chunk.
type Item struct {
	// Model, Salt and Hash identify the chunk, as in routers.ChunkID.
	Model, Salt string
	Hash        string
	// Blocks is the number of router blocks in the chunk.
	Blocks int
	// Names holds the block hashes that the tree's BlockHasher computed, or is nil.
	Names []uint64

	// First is the set of tiers from which the reader must remove the chunk before storing it.
	First routers.Tiers
	// Stored is the set of tiers in which the reader must store the chunk.
	Stored routers.Tiers
	// Last is the set of tiers from which the reader must remove the chunk after it has stored all items of the batch.
	Last routers.Tiers

	// The remaining fields are set only if Stored is not 0.

	// Parent is the hash of the preceding chunk, or "" for the first chunk of a prompt.
	Parent string
	// ParentBlocks is the number of router blocks in the parent.
	ParentBlocks int
	// ParentNames holds the block hashes that the tree's BlockHasher computed for the parent, or is nil.
	ParentNames []uint64
	// Tokens holds the chunk's token IDs. If the chunk's update carried none, Tokens is empty and the reader loads
	// them.
	Tokens routers.PackedTokens

	publishedAt uint64 // position of the publication, by which Read sorts items; 0 if the chunk is not published
}

// Read appends an Item for each chunk that changed after position from, and returns the reader's next
// position. It stops after about maxTokens tokens. A chunk never precedes its parent.
//
// If resync is false, the items are a delta, so the reader must know exactly the view's state at from. That
// is the case if its previous Read reached End. If resync is true, the reader may be in any state, and each
// item also removes the chunk from every tier in which it is not published. A bestTierOnly view removes the
// chunk from all tiers before storing it, which resets llm-d's reference count.
func (v *View) Read(from uint64, resync bool, maxTokens int, into []Item) (items []Item, next uint64) {
	if v.tree == nil {
		return into, from
	}
	resync = resync || from < v.truncatedAt
	changed, next := v.changedSince(from, maxTokens)
	start := len(into)
	into = slices.Grow(into, len(changed))
	var hashes strings.Builder
	hashes.Grow(2 * slabmap.MaxHash * len(changed))
	for _, c := range changed {
		if item := v.itemFor(c, resync, next, &hashes); item.First|item.Stored|item.Last != 0 {
			into = append(into, item)
		}
	}
	slices.SortStableFunc(into[start:], func(a, b Item) int { return cmp.Compare(a.publishedAt, b.publishedAt) })
	return into, next
}

// changedChunk is a chunk that changed after a reader's position.
type changedChunk struct {
	node        nodeID
	readerTiers routers.Tiers // the tiers in which the chunk was published at the reader's position
}

// changedSince returns the chunks that were published, changed or retracted after position from, each chunk once. It
// stops after about maxTokens tokens, and also returns the last position that it consumed.
func (v *View) changedSince(from uint64, maxTokens int) (changed []changedChunk, next uint64) {
	entries := v.entries[v.searchEntries(from+1):]
	changes := v.changes[v.searchChanges(from+1):]
	seen := map[nodeID]bool{}
	next = from
	for size := 0; size < maxTokens; {
		var c changedChunk
		switch {
		case len(changes) > 0 && (len(entries) == 0 || changes[0].position.unpack() < entries[0].position.unpack()):
			next = changes[0].position.unpack()
			c.node = changes[0].node
			if changes[0].publishedAt.unpack() <= from {
				c.readerTiers = changes[0].previousTiers
			}
			changes = changes[1:]
		case len(entries) > 0:
			next = entries[0].position.unpack()
			c.node = entries[0].node
			entries = entries[1:]
		default:
			return changed, v.end
		}
		if c.node == 0 || seen[c.node] {
			continue
		}
		seen[c.node] = true
		changed = append(changed, c)
		size += max(v.eventSize(c.node), 1)
	}
	return changed, next
}

// eventSize returns the number of token IDs in a chunk's events. A removal has only block hashes, and counts those.
func (v *View) eventSize(id nodeID) int {
	if v.retired != nil {
		return int(v.retired.chunks[id].numBlocks)
	}
	n := v.tree.at(id)
	if n.isLinked() {
		return int(n.numBlocks) * v.tree.blockSize
	}
	return int(n.numBlocks)
}

// describe returns an Item that identifies a chunk, without any events. Its hash is written to hashes.
func (t *Tree) describe(id nodeID, hashes *strings.Builder) Item {
	ns := t.namespaceOf(id)
	return Item{
		Model: ns.model, Salt: ns.salt, Hash: t.appendHash(hashes, id),
		Blocks: int(t.at(id).numBlocks), Names: t.extra(id).blockHashes,
	}
}

// itemFor returns the events that bring a reader to the chunk's state at position next.
func (v *View) itemFor(c changedChunk, resync bool, next uint64, hashes *strings.Builder) (item Item) {
	t := v.tree
	var current publication
	if v.retired != nil {
		item = v.retired.describe(c.node)
	} else {
		item = t.describe(c.node, hashes)
		current = v.publicationOf(c.node)
	}
	if current.publishedAt > next {
		current = publication{} // the chunk was published again later; a later Read stores it
	}
	item.publishedAt = current.publishedAt
	// Where possible, stores precede removals, so that the router never loses a chunk that changes tiers.
	switch {
	case resync && (v.bestTierOnly || current.tiers == 0):
		item.First = v.tiers
		item.Stored = current.tiers
	case resync:
		item.Stored = current.tiers
		item.Last = v.tiers &^ current.tiers
	case current.tiers == 0:
		// The removal goes first because a newer node of the same chunk may be stored in this batch.
		item.First = c.readerTiers
	default:
		item.Stored = current.tiers &^ c.readerTiers
		item.Last = c.readerTiers &^ current.tiers
	}
	if item.Stored != 0 {
		item.Tokens = t.extra(c.node).tokens
		if parent := t.at(c.node).parent; parent != 0 {
			item.Parent = t.appendHash(hashes, parent)
			item.ParentBlocks = int(t.at(parent).numBlocks)
			item.ParentNames = t.extra(parent).blockHashes
		}
	}
	return item
}
