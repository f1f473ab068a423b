package tree

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/routers"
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
	// Text holds the chunk's token IDs. If the chunk's update carried none, Text is empty and the reader loads them.
	Text routers.PackedTokens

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
	for _, c := range changed {
		if item := v.itemFor(c, resync, next); item.First|item.Stored|item.Last != 0 {
			into = append(into, item)
		}
	}
	slices.SortStableFunc(into[start:], func(a, b Item) int { return cmp.Compare(a.publishedAt, b.publishedAt) })
	return into, next
}

// changedChunk is a chunk that changed after a reader's position.
type changedChunk struct {
	node        *node
	readerTiers routers.Tiers // the tiers in which the chunk was published at the reader's position
}

// changedSince returns the chunks that were published, changed or retracted after position from, each chunk once. It
// stops after about maxTokens tokens, and also returns the last position that it consumed.
func (v *View) changedSince(from uint64, maxTokens int) (changed []changedChunk, next uint64) {
	entries := v.entries[v.searchEntries(from+1):]
	changes := v.changes[v.searchChanges(from+1):]
	seen := map[*node]bool{}
	next = from
	for size := 0; size < maxTokens; {
		var c changedChunk
		switch {
		case len(changes) > 0 && (len(entries) == 0 || changes[0].position < entries[0].position):
			next = changes[0].position
			c.node = changes[0].node
			if changes[0].publishedAt <= from {
				c.readerTiers = changes[0].previousTiers
			}
			changes = changes[1:]
		case len(entries) > 0:
			next = entries[0].position
			c.node = entries[0].node
			entries = entries[1:]
		default:
			return changed, v.end
		}
		if c.node == nil || seen[c.node] {
			continue
		}
		seen[c.node] = true
		changed = append(changed, c)
		if blocks := int(c.node.numBlocks); c.node.isLinked() {
			size += max(blocks*v.tree.blockSize, 1)
		} else {
			size += max(blocks, 1) // a removal has block hashes but no token IDs
		}
	}
	return changed, next
}

// itemFor returns the events that bring a reader to the chunk's state at position next.
func (v *View) itemFor(c changedChunk, resync bool, next uint64) Item {
	n := c.node
	current := n.publicationIn(v)
	if current.publishedAt > next {
		current = publication{} // the chunk was published again later; a later Read stores it
	}
	item := Item{
		Model:       n.namespace.model,
		Salt:        n.namespace.salt,
		Hash:        n.hash,
		Blocks:      int(n.numBlocks),
		Names:       n.blockHashes(),
		publishedAt: current.publishedAt,
	}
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
		item.Text = n.tokens()
		if parent := n.parent; parent != nil {
			item.Parent = parent.hash
			item.ParentBlocks = int(parent.numBlocks)
			item.ParentNames = parent.blockHashes()
		}
	}
	return item
}
