package tree

import (
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

// namespace holds the chunks of one model and tenant. A chunk and its parent share a namespace.
type namespace struct {
	namespaceKey
	nodes map[string]*node // chunk hash -> node
}

type namespaceKey struct{ model, salt string }

// node is one chunk of the prefix tree.
//
// A node without copies is a placeholder for the missing parent of other chunks, a bridge (see gaps.go), or a removed
// chunk that a view's change log still refers to.
//
// There is one node per cached chunk, so its size (96 bytes) dominates the publisher's memory. Fields
// that most nodes do not need belong in nodeExtra.
type node struct {
	namespace *namespace
	hash      string
	copies    *copySet

	parent                               *node // nil for the first chunk of a prompt
	firstChild, nextSibling, prevSibling *node

	// The publication in the first view that publishes the chunk. The fields of a publication are
	// inlined so that tiers and blocks share a word.
	view  *View
	since uint64
	tiers routers.Tiers

	blocks int32 // number of router blocks; 0 if the chunk size is not a multiple of the block size
	extra  *nodeExtra
}

// nodeExtra holds the optional fields of a node.
type nodeExtra struct {
	publications []publication // in views other than node.view
	tokens       routers.Text  // set only if the source provides token IDs with each update
	blockHashes  []uint64      // computed by the tree's Namer when the chunk is first published
	hashState    []byte        // the Namer's state after the last block
	numBridges   int32         // number of views that have a bridge for the chunk
}

// publication records that a view publishes a chunk. The zero value means that it does not.
type publication struct {
	view  *View
	since uint64 // the view's position at which the chunk was published
	tiers routers.Tiers
}

// getOrCreate returns the node of a chunk hash. A new node is a placeholder.
func (ns *namespace) getOrCreate(hash string) *node {
	n := ns.nodes[hash]
	if n == nil {
		n = &node{namespace: ns, hash: hash}
		ns.nodes[hash] = n
	}
	return n
}

func (n *node) id() routers.ChunkID {
	return routers.ChunkID{Model: n.namespace.model, Salt: n.namespace.salt, Hash: n.hash}
}

func (n *node) isCached() bool { return n.copies != nil }

// isLinked reports whether the node's parent and size are valid. Other nodes are placeholders.
func (n *node) isLinked() bool { return n.isCached() || n.extra != nil && n.extra.numBridges > 0 }

// link attaches a placeholder to the chunk with the given hash, unless the hash is "".
func (n *node) link(parentHash string) {
	if parentHash != "" {
		n.attach(n.namespace.getOrCreate(parentHash))
	}
}

func (n *node) parentHash() string {
	if n.parent == nil {
		return ""
	}
	return n.parent.hash
}

func (n *node) ensureExtra() *nodeExtra {
	if n.extra == nil {
		n.extra = &nodeExtra{}
	}
	return n.extra
}

// tokens returns the token IDs that came with the chunk's last update, if any.
func (n *node) tokens() routers.Text {
	if n.extra == nil {
		return routers.Text{}
	}
	return n.extra.tokens
}

// blockHashes returns the block hashes that the tree's Namer computed, if any.
func (n *node) blockHashes() []uint64 {
	if n.extra == nil {
		return nil
	}
	return n.extra.blockHashes
}

// attach makes n a child of parent.
func (n *node) attach(parent *node) {
	n.parent, n.nextSibling = parent, parent.firstChild
	if n.nextSibling != nil {
		n.nextSibling.prevSibling = n
	}
	parent.firstChild = n
}

// detach removes n from its parent's children.
func (n *node) detach() {
	switch {
	case n.prevSibling != nil:
		n.prevSibling.nextSibling = n.nextSibling
	case n.parent != nil:
		n.parent.firstChild = n.nextSibling
	}
	if n.nextSibling != nil {
		n.nextSibling.prevSibling = n.prevSibling
	}
	n.parent, n.nextSibling, n.prevSibling = nil, nil, nil
}

// publicationIn returns the chunk's publication in v, or the zero value.
func (n *node) publicationIn(v *View) publication {
	if n.view == v {
		return publication{v, n.since, n.tiers}
	}
	if i := n.extraIndex(v); i >= 0 {
		return n.extra.publications[i]
	}
	return publication{}
}

func (n *node) isPublishedIn(v *View) bool { return n.publicationIn(v).view != nil }

// setPublication adds or replaces the chunk's publication in p.view.
func (n *node) setPublication(p publication) {
	if i := n.extraIndex(p.view); i >= 0 {
		n.extra.publications[i] = p
	} else if n.view == nil || n.view == p.view {
		n.view, n.since, n.tiers = p.view, p.since, p.tiers
	} else {
		extra := n.ensureExtra()
		extra.publications = append(extra.publications, p)
	}
}

func (n *node) clearPublication(v *View) {
	if n.view == v {
		n.view, n.since, n.tiers = nil, 0, 0
	} else if i := n.extraIndex(v); i >= 0 {
		n.extra.publications = slices.Delete(n.extra.publications, i, i+1)
	}
}

// extraIndex returns the index of v in n.extra.publications, or -1.
func (n *node) extraIndex(v *View) int {
	if n.extra == nil {
		return -1
	}
	return slices.IndexFunc(n.extra.publications, func(p publication) bool { return p.view == v })
}
