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

// namespaceKey identifies a namespace by the Model and Salt of routers.ChunkID.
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
	hash      string   // raw bytes of the chunk hash
	copies    *copySet // nil if no server holds the chunk

	parent *node // nil for the first chunk of a prompt
	// The children of a node form a doubly linked list.
	firstChild, nextSibling, prevSibling *node

	// view, publishedAt and tiers are the chunk's publication in the first view that publishes the chunk. They are
	// inlined instead of being a publication value, so that tiers and numBlocks share a word.
	view        *View
	publishedAt uint64
	tiers       routers.Tiers

	numBlocks int32      // number of router blocks; 0 if the chunk size is not a multiple of the block size
	extra     *nodeExtra // nil until one of the optional fields is needed
}

// nodeExtra holds the optional fields of a node.
type nodeExtra struct {
	publications []publication        // the chunk's publications in views other than node.view
	tokens       routers.PackedTokens // set only if the source provides token IDs with each update
	blockHashes  []uint64             // computed by the tree's BlockHasher when the chunk is first published
	hashState    []byte               // the BlockHasher's state after the last block
	numBridges   int32                // number of views that have a bridge for the chunk
}

// publication records that a view publishes a chunk. The zero value means that it does not.
type publication struct {
	view        *View
	publishedAt uint64        // the view's position at which the chunk was published
	tiers       routers.Tiers // the tiers in which the chunk is published now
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

// chunkID returns the ID under which the source reports the chunk.
func (n *node) chunkID() routers.ChunkID {
	return routers.ChunkID{Model: n.namespace.model, Salt: n.namespace.salt, Hash: n.hash}
}

// isCached reports whether any server holds the chunk.
func (n *node) isCached() bool { return n.copies != nil }

// isLinked reports whether the node is a cached chunk or a bridge, so that its parent and size are valid. A node that
// is not linked is a placeholder.
func (n *node) isLinked() bool { return n.isCached() || n.extra != nil && n.extra.numBridges > 0 }

// link attaches a placeholder to its parent, and creates a placeholder for the parent if necessary. An empty parentHash
// leaves n as the first chunk of a prompt.
func (n *node) link(parentHash string) {
	if parentHash != "" {
		n.attach(n.namespace.getOrCreate(parentHash))
	}
}

// parentHash returns the hash of the preceding chunk, or "" if the node has no parent.
func (n *node) parentHash() string {
	if n.parent == nil {
		return ""
	}
	return n.parent.hash
}

// ensureExtra returns the node's optional fields, and allocates them on first use.
func (n *node) ensureExtra() *nodeExtra {
	if n.extra == nil {
		n.extra = &nodeExtra{}
	}
	return n.extra
}

// tokens returns the token IDs that came with the chunk's last update, if any.
func (n *node) tokens() routers.PackedTokens {
	if n.extra == nil {
		return routers.PackedTokens{}
	}
	return n.extra.tokens
}

// blockHashes returns the block hashes that the tree's BlockHasher computed, if any.
func (n *node) blockHashes() []uint64 {
	if n.extra == nil {
		return nil
	}
	return n.extra.blockHashes
}

// attach makes n a child of parent.
func (n *node) attach(parent *node) {
	n.parent = parent
	n.nextSibling = parent.firstChild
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
	n.parent = nil
	n.nextSibling = nil
	n.prevSibling = nil
}

// publicationIn returns the chunk's publication in v, or the zero value.
func (n *node) publicationIn(v *View) publication {
	if n.view == v {
		return publication{view: v, publishedAt: n.publishedAt, tiers: n.tiers}
	}
	if i := n.extraPublicationIndex(v); i >= 0 {
		return n.extra.publications[i]
	}
	return publication{}
}

// isPublishedIn reports whether v currently publishes the chunk.
func (n *node) isPublishedIn(v *View) bool { return n.publicationIn(v).view != nil }

// setPublication adds or replaces the chunk's publication in p.view.
func (n *node) setPublication(p publication) {
	if i := n.extraPublicationIndex(p.view); i >= 0 {
		n.extra.publications[i] = p
	} else if n.view == nil || n.view == p.view {
		n.view = p.view
		n.publishedAt = p.publishedAt
		n.tiers = p.tiers
	} else {
		extra := n.ensureExtra()
		extra.publications = append(extra.publications, p)
	}
}

// clearPublication removes the chunk's publication in v, if there is one.
func (n *node) clearPublication(v *View) {
	if n.view == v {
		n.view = nil
		n.publishedAt = 0
		n.tiers = 0
	} else if i := n.extraPublicationIndex(v); i >= 0 {
		n.extra.publications = slices.Delete(n.extra.publications, i, i+1)
	}
}

// extraPublicationIndex returns the index of v in n.extra.publications, or -1.
func (n *node) extraPublicationIndex(v *View) int {
	if n.extra == nil {
		return -1
	}
	return slices.IndexFunc(n.extra.publications, func(p publication) bool { return p.view == v })
}
