package tree

import "github.com/kvctrl/kvctrl/internal/routers"

// A gap is a chunk that a view lacks, although the view has a child of the chunk. Routers discard the child unless they
// know its parent. If the engines can get the missing chunk elsewhere, such as from their GPU memory, the view
// publishes the chunk as a bridge for as long as a descendant needs it.

// gapCheckCost is the cost of resolving one gap, in units of visiting one child.
const gapCheckCost = 10

// gap identifies a chunk that is missing from one view.
type gap struct {
	view *View
	node nodeID // counted in node.refs
}

// Bridge describes how a view publishes a gap. The zero value means that the engines cannot get the chunk.
type Bridge struct {
	Parent    string        // hash of the preceding chunk, or "" for the first chunk of a prompt
	NumTokens int           // number of tokens in the missing chunk
	Tiers     routers.Tiers // the view publishes the fastest of these tiers that it includes
}

// GapResolver returns the bridge for a gap. held lists the tiers outside the view in which its servers hold the chunk.
type GapResolver func(v *View, id routers.ChunkID, held routers.Tiers) Bridge

// TrackGaps makes the tree record gaps. Call it before the first update, and then call BridgeNewGaps and RecheckGaps
// periodically.
func (t *Tree) TrackGaps() { t.tracksGaps = true }

// HasGaps reports whether any gap is recorded.
func (t *Tree) HasGaps() bool { return len(t.newGaps)+len(t.checkedGaps) > 0 }

// BridgeNewGaps calls resolve for the gaps that have not been checked yet, and publishes the resulting bridges. budget
// limits the work of one call; a gap costs about gapCheckCost. BridgeNewGaps reports whether unchecked gaps remain.
func (t *Tree) BridgeNewGaps(resolve GapResolver, budget int) (more bool) {
	for len(t.newGaps) > 0 && budget > 0 {
		budget -= t.checkGap(popGap(&t.newGaps), resolve)
	}
	return len(t.newGaps) > 0
}

// RecheckGaps calls resolve again for the gaps that were checked before, least recently checked first, and updates
// their bridges. budget limits the work of one call, as in BridgeNewGaps.
func (t *Tree) RecheckGaps(resolve GapResolver, budget int) {
	for remaining := len(t.checkedGaps); remaining > 0 && budget > 0; remaining-- {
		budget -= t.checkGap(popGap(&t.checkedGaps), resolve)
	}
}

// popGap removes and returns the first gap of a non-empty queue.
func popGap(queue *[]gap) gap {
	first := (*queue)[0]
	(*queue)[0] = gap{}
	*queue = (*queue)[1:]
	return first
}

// checkGap adds, changes or removes the bridge of a gap, and returns the cost in budget units. A gap is deleted if the
// view holds the chunk again, or if no child needs the chunk any more.
func (t *Tree) checkGap(g gap, resolve GapResolver) (cost int) {
	v := g.view
	id := g.node
	if _, recorded := v.gaps[id]; !recorded { // the view was closed
		t.release(id)
		return 1
	}
	isNeeded := false
	if v.heldTiers(id) == 0 {
		for child := t.at(id).firstChild; child != 0 && !isNeeded; child = t.at(child).nextSibling {
			isNeeded = v.heldTiers(child) != 0 || v.gaps[child] != 0
			cost++
		}
	}
	if !isNeeded {
		v.setBridge(id, Bridge{})
		delete(v.gaps, id)
		t.release(id)
		return cost + 1
	}
	v.setBridge(id, resolve(v, t.chunkID(id), t.copiesOf(id).commonTiers(v.servers)))
	t.checkedGaps = append(t.checkedGaps, g)
	return cost + gapCheckCost
}

// setBridge replaces the bridge of a recorded gap, and updates the view. The zero Bridge removes the bridge.
func (v *View) setBridge(id nodeID, b Bridge) {
	tiers := fastestTier(b.Tiers & v.tiers)
	if b.NumTokens == 0 || b.NumTokens%v.tree.blockSize != 0 {
		tiers = 0
	}
	previous := v.gaps[id]
	if tiers == previous {
		return
	}
	if previous == 0 {
		n := v.tree.at(id)
		if !n.isLinked() {
			n.numBlocks = int32(b.NumTokens / v.tree.blockSize)
			v.tree.link(id, b.Parent)
		}
		n.flags |= inBridges
		v.tree.bridges[id]++
	}
	v.gaps[id] = tiers
	v.refresh(id)
	if tiers == 0 {
		v.tree.releaseBridge(id)
	}
}

// releaseBridge drops one view's reference to a bridge. The last reference unlinks the node, unless it has copies.
func (t *Tree) releaseBridge(id nodeID) {
	t.bridges[id]--
	if t.bridges[id] == 0 {
		delete(t.bridges, id)
		t.at(id).flags &^= inBridges
	}
	t.unlinkIfUnused(id)
}

// recordGapsAround records a chunk as a gap if the view lacks it. Otherwise it records the parent, if that is missing.
func (v *View) recordGapsAround(id nodeID) {
	if !v.tree.tracksGaps {
		return
	}
	if v.heldTiers(id) == 0 && v.gaps[id] == 0 {
		v.recordGap(id)
	} else if parent := v.tree.at(id).parent; parent != 0 && v.heldTiers(parent) == 0 {
		v.recordGap(parent)
	}
}

// recordGap queues a missing chunk for BridgeNewGaps, unless the chunk is already recorded or has no children.
func (v *View) recordGap(id nodeID) {
	n := v.tree.at(id)
	if _, recorded := v.gaps[id]; recorded || n.firstChild == 0 {
		return
	}
	if v.gaps == nil {
		v.gaps = map[nodeID]routers.Tiers{}
	}
	v.gaps[id] = 0
	n.refs++
	v.tree.newGaps = append(v.tree.newGaps, gap{view: v, node: id})
}

// numPublishedBridges returns the number of published chunks that the view's servers do not hold in its tiers.
func (v *View) numPublishedBridges() (count int) {
	for id, tiers := range v.gaps {
		if tiers != 0 && v.heldTiers(id) == 0 && v.publishes(id) {
			count++
		}
	}
	return count
}
