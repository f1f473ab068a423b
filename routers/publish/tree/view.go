package tree

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

const (
	// retainedEpochs is the number of calls to AdvanceEpoch that a change survives.
	retainedEpochs = 5
	// defaultMaxChanges bounds the change logs of all views together. A change takes 32 bytes, and keeps
	// the node of a removed chunk alive.
	defaultMaxChanges = 1 << 20
	// minTombstones is the number of retracted entries below which a view does not compact its entries.
	minTombstones = 64
)

// View is the set of chunks that are published for one server or multi-node engine, with the tiers of each chunk.
//
// Every publication, tier change and retraction gets the next position. A chunk is published after its
// parent, so position order is also prefix order.
type View struct {
	servers      []string      // server IDs; more than one for a multi-node engine
	tiers        routers.Tiers // the tiers that the view includes
	bestTierOnly bool          // publish only the fastest tier of each chunk; see NewView
	tree         *Tree         // nil until Tree.Open
	end          uint64        // the last position that was assigned

	entries       []entry // published chunks, by position
	numTombstones int     // entries whose chunk was retracted

	gaps map[*node]routers.Tiers // gap -> the tier of its bridge, or 0 if it has none

	changes     []change // recent tier changes and retractions, by position
	truncatedAt uint64   // position of the last change that was discarded
}

// entry records the position at which a chunk was published. node is nil if the chunk was retracted since.
type entry struct {
	position uint64
	node     *node
}

// change records that a published chunk changed its tiers or was retracted.
type change struct {
	position      uint64 // position of the change itself
	node          *node
	publishedAt   uint64        // position of the publication that changed
	previousTiers routers.Tiers // the tiers in which the chunk was published before the change
	epoch         uint32        // Tree.epoch at the time of the change
}

// NewView returns a view of a server's copies in the given tiers. The view is empty until Tree.Open.
//
// bestTierOnly selects the behavior that llm-d needs. Only the fastest tier of each chunk is published, and
// a block is never stored twice without a removal in between, because llm-d counts references.
func NewView(server string, tiers routers.Tiers, bestTierOnly bool) *View {
	return NewMultiNodeView([]string{server}, tiers, bestTierOnly)
}

// NewMultiNodeView is like NewView for an engine that stores one part of each chunk on each of several distinct
// servers. The view contains a chunk only while all of the servers hold it.
func NewMultiNodeView(servers []string, tiers routers.Tiers, bestTierOnly bool) *View {
	return &View{servers: servers, tiers: tiers, bestTierOnly: bestTierOnly}
}

// Open attaches views to the tree, fills them with the current chunks, and keeps them up to date until Close. One call
// scans all chunks once, so callers should open many views together.
func (t *Tree) Open(views ...*View) {
	toFill := map[string][]*View{} // server ID -> new views
	for _, v := range views {
		v.tree = t
		t.views = append(t.views, v)
		for _, id := range v.servers {
			s := t.getOrCreateServer(id)
			s.views = append(s.views, v)
		}
		if first := v.servers[0]; t.servers[first].numCopies > 0 {
			toFill[first] = append(toFill[first], v)
		}
	}
	if len(toFill) == 0 {
		return
	}
	for _, ns := range t.namespaces {
		for _, n := range ns.nodes {
			if n.parent != nil && !t.tracksGaps {
				continue
			}
			for _, c := range n.copies.list() {
				for _, v := range toFill[c.Server] {
					if n.parent == nil {
						v.refresh(n)
					} else if v.heldTiers(n) != 0 {
						v.recordGapsAround(n)
					}
				}
			}
		}
	}
}

// Close stops updating a view. A reader that then resynchronizes from position 0 receives a removal for
// every chunk that the view published.
func (t *Tree) Close(v *View) {
	for _, e := range v.entries {
		if e.node != nil {
			e.node.clearPublication(v)
		}
	}
	for n, bridgeTiers := range v.gaps {
		if bridgeTiers != 0 {
			t.releaseBridge(n)
		}
	}
	v.gaps = nil
	t.numChanges -= len(v.changes)
	isClosed := func(other *View) bool { return other == v }
	t.views = slices.DeleteFunc(t.views, isClosed)
	for _, id := range v.servers {
		if s := t.servers[id]; s != nil {
			s.views = slices.DeleteFunc(s.views, isClosed)
		}
		t.deleteServerIfUnused(id)
	}
}

// refresh publishes, retracts or changes a chunk so that the view matches the chunk's current copies. Publishing or
// retracting a chunk also publishes or retracts its descendants.
func (v *View) refresh(n *node) {
	v.recordGapsAround(n)
	current := n.publicationIn(v)
	desired := v.desiredTiers(n)
	switch {
	case current.tiers == desired:
		// The publication is up to date.
	case current.tiers == 0:
		v.publishSubtree(n)
	case desired == 0:
		v.retractSubtree(n)
	default:
		v.logChange(n)
		n.setPublication(publication{view: v, publishedAt: current.publishedAt, tiers: desired})
	}
}

// heldTiers returns the view's tiers in which its servers hold a chunk.
func (v *View) heldTiers(n *node) routers.Tiers { return n.copies.commonTiers(v.servers) & v.tiers }

// desiredTiers returns the tiers in which the view should publish a chunk, or 0.
func (v *View) desiredTiers(n *node) routers.Tiers {
	if n.numBlocks == 0 || n.parent != nil && !n.parent.isPublishedIn(v) {
		return 0
	}
	tiers := v.heldTiers(n)
	if tiers == 0 {
		return v.gaps[n]
	}
	if v.bestTierOnly {
		return fastestTier(tiers)
	}
	return tiers
}

// fastestTier returns the fastest tier of a set, which is the lowest bit, or 0 for the empty set.
func fastestTier(tiers routers.Tiers) routers.Tiers { return tiers & -tiers }

// publishSubtree publishes root and the descendants that were waiting for it, parents first.
func (v *View) publishSubtree(root *node) {
	for stack := []*node{root}; len(stack) > 0; {
		n := stack[len(stack)-1]
		stack = stack[:len(stack)-1]
		tiers := v.desiredTiers(n)
		if tiers == 0 || !v.tree.computeBlockHashes(n) {
			continue
		}
		v.end++
		v.entries = append(v.entries, entry{position: v.end, node: n})
		n.setPublication(publication{view: v, publishedAt: v.end, tiers: tiers})
		for child := n.firstChild; child != nil; child = child.nextSibling {
			stack = append(stack, child)
		}
	}
}

// retractSubtree retracts root and its published descendants, children first.
func (v *View) retractSubtree(root *node) {
	subtree := []*node{root}
	for i := 0; i < len(subtree); i++ {
		for child := subtree[i].firstChild; child != nil; child = child.nextSibling {
			if child.isPublishedIn(v) {
				subtree = append(subtree, child)
			}
		}
	}
	for _, n := range slices.Backward(subtree) {
		v.logChange(n)
		v.entries[v.searchEntries(n.publicationIn(v).publishedAt)].node = nil
		v.numTombstones++
		n.clearPublication(v)
	}
	if v.numTombstones > max(minTombstones, len(v.entries)/4) {
		v.entries = slices.DeleteFunc(v.entries, func(e entry) bool { return e.node == nil })
		v.numTombstones = 0
	}
}

// searchEntries returns the index of the first entry at or after a position.
func (v *View) searchEntries(position uint64) int {
	i, _ := slices.BinarySearchFunc(v.entries, position, func(e entry, position uint64) int {
		return cmp.Compare(e.position, position)
	})
	return i
}

// searchChanges returns the index of the first change at or after a position.
func (v *View) searchChanges(position uint64) int {
	i, _ := slices.BinarySearchFunc(v.changes, position, func(c change, position uint64) int {
		return cmp.Compare(c.position, position)
	})
	return i
}

// logChange appends a chunk's current publication to the change log. Call it before the publication is modified.
func (v *View) logChange(n *node) {
	p := n.publicationIn(v)
	v.end++
	v.changes = append(v.changes, change{
		position:      v.end,
		node:          n,
		publishedAt:   p.publishedAt,
		previousTiers: p.tiers,
		epoch:         v.tree.epoch,
	})
	v.tree.numChanges++
}

// AdvanceEpoch starts a new epoch and discards the changes that are more than five epochs old. A reader that has
// not consumed a discarded change never receives its removal.
func (t *Tree) AdvanceEpoch() {
	t.epoch++
	t.truncateChanges(func(changes []change) int {
		firstKept := slices.IndexFunc(changes, func(c change) bool { return c.epoch+retainedEpochs >= t.epoch })
		if firstKept < 0 {
			return len(changes)
		}
		return firstKept
	})
}

// truncateChanges discards the oldest changes of every view. count returns how many to discard.
func (t *Tree) truncateChanges(count func([]change) int) {
	for _, v := range t.views {
		if n := count(v.changes); n > 0 {
			v.truncatedAt = v.changes[n-1].position
			v.changes = slices.Clone(v.changes[n:]) // releases the memory of a burst
			t.numChanges -= n
		}
	}
}

// Published returns the number of published chunks.
func (v *View) Published() int { return len(v.entries) - v.numTombstones }

// End returns the view's latest position. A reader at this position is caught up.
func (v *View) End() uint64 { return v.end }

// TruncatedAt returns the position of the last change that was discarded from the change log. A reader at an earlier
// position has missed that change.
func (v *View) TruncatedAt() uint64 { return v.truncatedAt }
