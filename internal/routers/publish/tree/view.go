package tree

import (
	"cmp"
	"slices"
	"sort"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
	"github.com/kvctrl/kvctrl/internal/routers"
)

const (
	// retainedEpochs is the number of calls to AdvanceEpoch that a change survives.
	retainedEpochs = 5
	// defaultMaxChanges bounds the change logs of all views together. A change takes 20 bytes, and keeps
	// the node of a removed chunk alive.
	defaultMaxChanges = 640_000
	// minTombstones is the number of retracted entries below which a view does not compact its entries.
	minTombstones = 64
)

// viewID identifies a view in its tree. IDs are not reused, and 0 means no view.
type viewID uint32

// View is the set of chunks that are published for one server or multi-node engine, with the tiers of each chunk.
//
// Every publication, tier change and retraction gets the next position. A chunk is published after its
// parent, so position order is also prefix order.
type View struct {
	servers      []string      // server IDs; more than one for a multi-node engine
	tiers        routers.Tiers // the tiers that the view includes
	bestTierOnly bool          // publish only the fastest tier of each chunk; see NewView
	tree         *Tree         // nil until Tree.Open
	id           viewID
	end          uint64 // the last position that was assigned

	entries       []entry // published chunks, by position; in Tree.region
	numTombstones int     // entries whose chunk was retracted

	// overflow holds the publications of the chunks whose node is occupied by another view's publication.
	overflow map[nodeID]publication

	gaps map[nodeID]routers.Tiers // gap -> the tier of its bridge, or 0 if it has none

	changes     []change // recent tier changes and retractions, by position; in Tree.region
	truncatedAt uint64   // position of the last change that was discarded

	// retired is set by Close. From then on, entries and changes refer to its chunks instead of the tree's nodes.
	retired *retiredChunks
}

// publication records that a view publishes a chunk. The zero value means that it does not.
type publication struct {
	publishedAt uint64        // the view's position at which the chunk was published
	tiers       routers.Tiers // the tiers in which the chunk is published now
}

// packedPosition is a position in six bytes, which last for nine years at a million changes per second in one view.
type packedPosition [3]uint16

func pack(position uint64) packedPosition {
	return packedPosition{uint16(position), uint16(position >> 16), uint16(position >> 32)}
}

func (p packedPosition) unpack() uint64 { return uint64(p[0]) | uint64(p[1])<<16 | uint64(p[2])<<32 }

// entry records the position at which a chunk was published. node is 0 if the chunk was retracted since.
type entry struct {
	position packedPosition
	node     nodeID
}

// change records that a published chunk changed its tiers or was retracted.
type change struct {
	position      packedPosition // position of the change itself
	publishedAt   packedPosition // position of the publication that changed
	node          nodeID
	previousTiers routers.Tiers // the tiers in which the chunk was published before the change
	epoch         uint8         // Tree.epoch at the time of the change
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
		t.lastViewID++
		v.tree = t
		v.id = t.lastViewID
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
	for id := nodeID(1); id < t.nodes.Limit(); id++ {
		isRoot := t.at(id).parent == 0
		if !isRoot && !t.tracksGaps {
			continue
		}
		for _, c := range t.copiesOf(id) {
			for _, v := range toFill[c.Server] {
				if isRoot {
					v.refresh(id)
				} else if v.heldTiers(id) != 0 {
					v.recordGapsAround(id)
				}
			}
		}
	}
}

// Close stops updating a view. A reader that then resynchronizes from position 0 receives a removal for
// every chunk that the view published.
func (t *Tree) Close(v *View) {
	if v.tree != t || v.retired != nil {
		return
	}
	retired := &retiredChunks{chunks: make([]retiredChunk, 1, 1+v.Published()+len(v.changes))}
	for i, e := range v.entries {
		if e.node != 0 {
			v.entries[i].node = retired.add(t, e.node)
			v.clearPublication(e.node)
		}
	}
	for i, c := range v.changes {
		v.changes[i].node = retired.add(t, c.node)
		t.release(c.node)
	}
	for id, bridgeTiers := range v.gaps {
		if bridgeTiers != 0 {
			t.releaseBridge(id)
		}
	}
	v.retired = retired
	v.gaps = nil
	v.overflow = nil
	// No call marks the end of a closed view's life, so its memory is left to the garbage collector.
	entries := v.entries
	changes := v.changes
	v.entries = append([]entry(nil), entries...)
	v.changes = append([]change(nil), changes...)
	hugemem.Release(t.region, entries)
	hugemem.Release(t.region, changes)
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

// publicationOf returns the view's publication of a chunk, or the zero value.
func (v *View) publicationOf(id nodeID) publication {
	switch n := v.tree.at(id); {
	case n.view == v.id:
		return publication{publishedAt: n.publishedAt.unpack(), tiers: n.tiers}
	case n.has(inOverflow):
		return v.overflow[id]
	}
	return publication{}
}

// publishes reports whether the view currently publishes a chunk.
func (v *View) publishes(id nodeID) bool { return v.publicationOf(id).tiers != 0 }

// setPublication adds or replaces the view's publication of a chunk.
func (v *View) setPublication(id nodeID, p publication) {
	n := v.tree.at(id)
	if n.view == 0 || n.view == v.id {
		v.clearPublication(id)
		n.view = v.id
		n.publishedAt = pack(p.publishedAt)
		n.tiers = p.tiers
		return
	}
	n.flags |= inOverflow
	if v.overflow == nil {
		v.overflow = map[nodeID]publication{}
	}
	v.overflow[id] = p
}

// clearPublication removes the view's publication of a chunk, if there is one.
func (v *View) clearPublication(id nodeID) {
	if n := v.tree.at(id); n.view == v.id {
		n.view = 0
		n.publishedAt = packedPosition{}
		n.tiers = 0
	} else if n.has(inOverflow) {
		delete(v.overflow, id)
	}
}

// refresh publishes, retracts or changes a chunk so that the view matches the chunk's current copies. Publishing or
// retracting a chunk also publishes or retracts its descendants.
func (v *View) refresh(id nodeID) {
	v.recordGapsAround(id)
	current := v.publicationOf(id)
	desired := v.desiredTiers(id)
	switch {
	case current.tiers == desired:
		// The publication is up to date.
	case current.tiers == 0:
		v.publishSubtree(id)
	case desired == 0:
		v.retractSubtree(id)
	default:
		v.logChange(id)
		v.setPublication(id, publication{publishedAt: current.publishedAt, tiers: desired})
	}
}

// heldTiers returns the view's tiers in which its servers hold a chunk.
func (v *View) heldTiers(id nodeID) routers.Tiers {
	return v.tree.copiesOf(id).commonTiers(v.servers) & v.tiers
}

// desiredTiers returns the tiers in which the view should publish a chunk, or 0.
func (v *View) desiredTiers(id nodeID) routers.Tiers {
	if n := v.tree.at(id); n.numBlocks == 0 || n.parent != 0 && !v.publishes(n.parent) {
		return 0
	}
	tiers := v.heldTiers(id)
	if tiers == 0 {
		return v.gaps[id]
	}
	if v.bestTierOnly {
		return fastestTier(tiers)
	}
	return tiers
}

// fastestTier returns the fastest tier of a set, which is the lowest bit, or 0 for the empty set.
func fastestTier(tiers routers.Tiers) routers.Tiers { return tiers & -tiers }

// publishSubtree publishes root and the descendants that were waiting for it, parents first.
func (v *View) publishSubtree(root nodeID) {
	t := v.tree
	stack := append(t.scratch[:0], root)
	for len(stack) > 0 {
		id := stack[len(stack)-1]
		stack = stack[:len(stack)-1]
		tiers := v.desiredTiers(id)
		if tiers == 0 || !t.computeBlockHashes(id) {
			continue
		}
		v.end++
		v.entries = hugemem.Append(t.region, v.entries, entry{position: pack(v.end), node: id})
		v.setPublication(id, publication{publishedAt: v.end, tiers: tiers})
		for child := t.at(id).firstChild; child != 0; child = t.at(child).nextSibling {
			stack = append(stack, child)
		}
	}
	t.scratch = stack
}

// retractSubtree retracts root and its published descendants, children first.
func (v *View) retractSubtree(root nodeID) {
	t := v.tree
	subtree := append(t.scratch[:0], root)
	for i := 0; i < len(subtree); i++ {
		for child := t.at(subtree[i]).firstChild; child != 0; child = t.at(child).nextSibling {
			if v.publishes(child) {
				subtree = append(subtree, child)
			}
		}
	}
	for _, id := range slices.Backward(subtree) {
		v.logChange(id)
		v.entries[v.searchEntries(v.publicationOf(id).publishedAt)].node = 0
		v.numTombstones++
		v.clearPublication(id)
	}
	t.scratch = subtree
	if v.numTombstones > max(minTombstones, len(v.entries)/4) {
		v.entries = slices.DeleteFunc(v.entries, func(e entry) bool { return e.node == 0 })
		v.numTombstones = 0
	}
}

// searchEntries returns the index of the first entry at or after a position.
func (v *View) searchEntries(position uint64) int {
	i, _ := slices.BinarySearchFunc(v.entries, position, func(e entry, position uint64) int {
		return cmp.Compare(e.position.unpack(), position)
	})
	return i
}

// searchChanges returns the index of the first change at or after a position.
func (v *View) searchChanges(position uint64) int {
	i, _ := slices.BinarySearchFunc(v.changes, position, func(c change, position uint64) int {
		return cmp.Compare(c.position.unpack(), position)
	})
	return i
}

// logChange appends a chunk's current publication to the change log. Call it before the publication is modified.
func (v *View) logChange(id nodeID) {
	p := v.publicationOf(id)
	v.tree.at(id).refs++
	v.end++
	v.changes = hugemem.Append(v.tree.region, v.changes, change{
		position:      pack(v.end),
		node:          id,
		publishedAt:   pack(p.publishedAt),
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
		firstKept := slices.IndexFunc(changes, func(c change) bool { return t.epoch-c.epoch <= retainedEpochs })
		if firstKept < 0 {
			return len(changes)
		}
		return firstKept
	})
}

// discardOldest discards about n changes, one epoch after the other. It keeps the newer changes of all views, which
// even fast readers may not have consumed yet. In the last epoch that it reaches, every view loses the same share.
func (t *Tree) discardOldest(n int) {
	for age := retainedEpochs; age >= 0 && n > 0; age-- {
		countOld := func(changes []change) int {
			return sort.Search(len(changes), func(i int) bool { return int(t.epoch-changes[i].epoch) < age })
		}
		total := 0
		for _, v := range t.views {
			total += countOld(v.changes)
		}
		if total > 0 {
			t.truncateChanges(func(changes []change) int { return countOld(changes) * min(n, total) / total })
		}
		n -= total
	}
}

// truncateChanges discards the oldest changes of every view. count returns how many to discard.
func (t *Tree) truncateChanges(count func([]change) int) {
	for _, v := range t.views {
		if n := count(v.changes); n > 0 {
			v.truncatedAt = v.changes[n-1].position.unpack()
			for _, c := range v.changes[:n] {
				t.release(c.node)
			}
			v.changes = slices.Delete(v.changes, 0, n)
			v.changes = hugemem.Resize(t.region, v.changes, len(v.changes)) // releases the memory of a burst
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
