package tree

import "github.com/kvctrl/kvctrl/routers"

// A gap is a chunk that a view lacks, although the view has a child of the chunk. Routers discard the child unless they
// know its parent. If the engines can get the missing chunk elsewhere, such as from their GPU memory, the view
// publishes the chunk as a bridge for as long as a descendant needs it.

// gapCheckCost is the cost of resolving one gap, in units of visiting one child.
const gapCheckCost = 10

type gap struct {
	view *View
	node *node
}

// Bridge describes how a view publishes a gap. The zero value means that the engines cannot get the chunk.
type Bridge struct {
	Parent    string // hash of the preceding chunk, or "" for the first chunk of a prompt
	NumTokens int
	Tiers     routers.Tiers // the view publishes the fastest of these tiers that it includes
}

// GapResolver returns the bridge for a gap. held lists the tiers outside the view in which its servers hold the chunk.
type GapResolver func(v *View, id routers.ChunkID, held routers.Tiers) Bridge

// TrackGaps makes the tree record gaps. Call it before the first update, and then call BridgeNewGaps and RecheckGaps
// periodically.
func (t *Tree) TrackGaps() { t.tracksGaps = true }

// HasGaps reports whether any gap is recorded.
func (t *Tree) HasGaps() bool { return len(t.newGaps)+len(t.checkedGaps) > 0 }

// BridgeNewGaps resolves the gaps that have not been checked yet, until it has spent its budget. A gap costs about ten
// units. BridgeNewGaps reports whether any are left.
func (t *Tree) BridgeNewGaps(resolve GapResolver, budget int) (more bool) {
	for len(t.newGaps) > 0 && budget > 0 {
		budget -= t.checkGap(popGap(&t.newGaps), resolve)
	}
	return len(t.newGaps) > 0
}

// RecheckGaps resolves the other gaps again, least recently checked first, until it has spent its budget.
func (t *Tree) RecheckGaps(resolve GapResolver, budget int) {
	for remaining := len(t.checkedGaps); remaining > 0 && budget > 0; remaining-- {
		budget -= t.checkGap(popGap(&t.checkedGaps), resolve)
	}
}

func popGap(queue *[]gap) gap {
	first := (*queue)[0]
	(*queue)[0] = gap{}
	*queue = (*queue)[1:]
	return first
}

// checkGap adds, changes or removes the bridge of a gap, and returns the cost. It forgets a gap that has closed.
func (t *Tree) checkGap(g gap, resolve GapResolver) (cost int) {
	v, n := g.view, g.node
	if _, recorded := v.gaps[n]; !recorded { // the view was closed
		return 1
	}
	isNeeded := false
	if v.heldTiers(n) == 0 {
		for child := n.firstChild; child != nil && !isNeeded; child = child.nextSibling {
			isNeeded = v.heldTiers(child) != 0 || v.gaps[child] != 0
			cost++
		}
	}
	if !isNeeded {
		v.setBridge(n, Bridge{})
		delete(v.gaps, n)
		return cost + 1
	}
	v.setBridge(n, resolve(v, n.id(), n.copies.commonTiers(v.servers)))
	t.checkedGaps = append(t.checkedGaps, g)
	return cost + gapCheckCost
}

// setBridge replaces the bridge of a recorded gap.
func (v *View) setBridge(n *node, b Bridge) {
	tiers := b.Tiers & v.tiers
	tiers &= -tiers // the lowest bit is the fastest tier
	if b.NumTokens == 0 || b.NumTokens%v.tree.blockSize != 0 {
		tiers = 0
	}
	previous := v.gaps[n]
	if tiers == previous {
		return
	}
	if previous == 0 {
		if !n.isLinked() {
			n.blocks = int32(b.NumTokens / v.tree.blockSize)
			n.link(b.Parent)
		}
		n.ensureExtra().numBridges++
	}
	v.gaps[n] = tiers
	v.refresh(n)
	if tiers == 0 {
		v.tree.releaseBridge(n)
	}
}

func (t *Tree) releaseBridge(n *node) {
	n.extra.numBridges--
	t.unlinkIfUnused(n)
}

// noteGaps records a chunk, or its parent, if it may have become a gap.
func (v *View) noteGaps(n *node) {
	if !v.tree.tracksGaps {
		return
	}
	if v.heldTiers(n) == 0 && v.gaps[n] == 0 {
		v.noteGap(n)
	} else if parent := n.parent; parent != nil && v.heldTiers(parent) == 0 {
		v.noteGap(parent)
	}
}

func (v *View) noteGap(n *node) {
	if _, recorded := v.gaps[n]; recorded || n.firstChild == nil {
		return
	}
	if v.gaps == nil {
		v.gaps = map[*node]routers.Tiers{}
	}
	v.gaps[n] = 0
	v.tree.newGaps = append(v.tree.newGaps, gap{view: v, node: n})
}

// numPublishedBridges returns the number of published chunks that the view's servers do not hold in its tiers.
func (v *View) numPublishedBridges() (count int) {
	for n, tiers := range v.gaps {
		if tiers != 0 && v.heldTiers(n) == 0 && n.isPublishedIn(v) {
			count++
		}
	}
	return count
}
