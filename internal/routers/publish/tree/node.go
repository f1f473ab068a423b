package tree

import (
	"strings"

	"github.com/kvctrl/kvctrl/internal/osutil/slabmap"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// maxPrefetch is the number of chunks whose nodes fit into the CPU's cache.
const maxPrefetch = 1024

// nodeID identifies a node of a Tree. 0 means no node.
type nodeID = slabmap.ID

// node is one chunk of the prefix tree.
//
// A node without copies is a placeholder for the missing parent of other chunks, a bridge (see gaps.go), or a removed
// chunk that a change log or a gap queue still refers to. A removed chunk is unlisted, so the same chunk may have a
// newer node.
//
// There is one node per cached chunk, so a node has no pointers, and what most nodes do not need is in Tree.extras.
type node struct {
	parent nodeID // 0 for the first chunk of a prompt
	// The children of a node form a doubly linked list.
	firstChild, nextSibling, prevSibling nodeID

	copies    copySetID // 0 if no server holds the chunk
	numBlocks int32     // number of router blocks; 0 if the chunk size is not a multiple of the block size
	refs      uint32    // number of changes and queued gaps that refer to the node

	// view, publishedAt and tiers are the chunk's publication in one view. Any others are in View.overflow.
	view        viewID
	publishedAt packedPosition
	tiers       routers.Tiers
	flags       nodeFlags
}

// nodeFlags says which maps have an element for a node, so that most nodes need no lookup in them.
type nodeFlags uint8

const (
	inExtras   nodeFlags = 1 << iota // Tree.extras
	inBridges                        // Tree.bridges
	inOverflow                       // possibly some View.overflow; never cleared
)

func (n *node) has(flag nodeFlags) bool { return n.flags&flag != 0 }

// nodeExtra holds the optional fields of a node.
type nodeExtra struct {
	tokens      routers.PackedTokens // set only if the source provides token IDs with each update
	blockHashes []uint64             // computed by the tree's BlockHasher when the chunk is first published
	hashState   []byte               // the BlockHasher's state after the last block
}

// isCached reports whether any server holds the chunk.
func (n *node) isCached() bool { return n.copies != 0 }

// isLinked reports whether the node is a cached chunk or a bridge, so that its parent and size are valid. A node that
// is not linked is a placeholder.
func (n *node) isLinked() bool { return n.isCached() || n.has(inBridges) }

// namespace is the part of a routers.ChunkID that many chunks share. The rest is in the node's key.
type namespace struct {
	model, salt string
	// hashSuffix is what follows the first slabmap.MaxHash bytes of the hash, usually the chunk's tags.
	hashSuffix string
}

// splitID divides a chunk's ID into its namespace and the start of its hash.
func splitID(id routers.ChunkID) (ns namespace, hash string) {
	n := min(len(id.Hash), slabmap.MaxHash)
	return namespace{model: id.Model, salt: id.Salt, hashSuffix: id.Hash[n:]}, id.Hash[:n]
}

func (t *Tree) at(id nodeID) *node { return t.nodes.At(id) }

// find returns the node of a chunk, or 0.
func (t *Tree) find(chunk routers.ChunkID) nodeID {
	ns, hash := splitID(chunk)
	scope, known := t.namespaces.ids[ns]
	if !known {
		return 0
	}
	id, _ := t.nodes.Find(slabmap.KeyOf(scope, hash))
	return id
}

// prefetch speeds up the lookups of chunks that are about to be updated.
func (t *Tree) prefetch(chunks []routers.Chunk) {
	var last namespace
	var scope uint32
	t.keys = t.keys[:0]
	for i := range chunks[:min(len(chunks), maxPrefetch)] {
		ns, hash := splitID(chunks[i].ChunkID)
		if ns != last {
			last = ns
			scope = t.namespaces.ids[ns]
		}
		t.keys = append(t.keys, slabmap.KeyOf(scope, hash))
	}
	t.nodes.Prefetch(t.keys)
}

// getOrCreate returns the node of a chunk. A new node is a placeholder.
func (t *Tree) getOrCreate(chunk routers.ChunkID) nodeID {
	if id := t.find(chunk); id != 0 {
		return id
	}
	return t.create(chunk)
}

// create adds a placeholder for a chunk that has no node.
func (t *Tree) create(chunk routers.ChunkID) nodeID {
	ns, hash := splitID(chunk)
	id, _ := t.nodes.Insert(slabmap.KeyOf(t.namespaces.acquire(ns, func() namespace { return ns }), hash))
	return id
}

// deleteIfUnused removes a placeholder that has no children from the tree.
func (t *Tree) deleteIfUnused(id nodeID) {
	if n := t.at(id); !n.isLinked() && n.firstChild == 0 {
		t.nodes.Unlist(id)
		t.freeIfUnreferenced(id)
	}
}

// release drops a reference that was counted in node.refs.
func (t *Tree) release(id nodeID) {
	t.at(id).refs--
	t.freeIfUnreferenced(id)
}

func (t *Tree) freeIfUnreferenced(id nodeID) {
	if n := t.at(id); n.refs == 0 && !t.nodes.Listed(id) {
		if n.has(inExtras) {
			delete(t.extras, id)
		}
		t.namespaces.release(t.nodes.Key(id).Scope())
		t.nodes.Delete(id)
	}
}

// namespaceOf returns the namespace of a node.
func (t *Tree) namespaceOf(id nodeID) *namespace { return t.namespaces.get(t.nodes.Key(id).Scope()) }

// appendHash writes the hash of a node's chunk to b, and returns it. The hashes in one builder share their memory.
func (t *Tree) appendHash(b *strings.Builder, id nodeID) string {
	start := b.Len()
	b.Write(t.nodes.Key(id).Hash())
	b.WriteString(t.namespaceOf(id).hashSuffix)
	return b.String()[start:]
}

// chunkID returns the ID under which the source reports a chunk.
func (t *Tree) chunkID(id nodeID) routers.ChunkID {
	ns := t.namespaceOf(id)
	return routers.ChunkID{Model: ns.model, Salt: ns.salt, Hash: string(t.nodes.Key(id).Hash()) + ns.hashSuffix}
}

// hasParent reports whether a node's parent has the given hash, which is "" for no parent.
func (t *Tree) hasParent(id nodeID, hash string) bool {
	parent := t.at(id).parent
	if parent == 0 {
		return hash == ""
	}
	return t.hasHash(parent, hash)
}

// hasHash reports whether a node's chunk has the given hash.
func (t *Tree) hasHash(id nodeID, hash string) bool {
	ns, start := splitID(routers.ChunkID{Hash: hash})
	return string(t.nodes.Key(id).Hash()) == start && t.namespaceOf(id).hashSuffix == ns.hashSuffix
}

// link makes a placeholder the child of its parent, and creates a placeholder for the parent if necessary. An empty
// parentHash leaves the node as the first chunk of a prompt.
func (t *Tree) link(id nodeID, parentHash string) {
	if parentHash == "" {
		return
	}
	n := t.at(id)
	ns := t.namespaceOf(id)
	// The parent was usually inserted just before its child, which saves a lookup.
	n.parent = t.lastInserted
	if n.parent == 0 || !t.nodes.Listed(n.parent) || t.namespaceOf(n.parent) != ns || !t.hasHash(n.parent, parentHash) {
		n.parent = t.getOrCreate(routers.ChunkID{Model: ns.model, Salt: ns.salt, Hash: parentHash})
	}
	parent := t.at(n.parent)
	n.nextSibling = parent.firstChild
	if n.nextSibling != 0 {
		t.at(n.nextSibling).prevSibling = id
	}
	parent.firstChild = id
}

// detach removes a node from its parent's children.
func (t *Tree) detach(n *node) {
	switch {
	case n.prevSibling != 0:
		t.at(n.prevSibling).nextSibling = n.nextSibling
	case n.parent != 0:
		t.at(n.parent).firstChild = n.nextSibling
	}
	if n.nextSibling != 0 {
		t.at(n.nextSibling).prevSibling = n.prevSibling
	}
	n.parent = 0
	n.nextSibling = 0
	n.prevSibling = 0
}

// extra returns the optional fields of a node.
func (t *Tree) extra(id nodeID) nodeExtra {
	if !t.at(id).has(inExtras) {
		return nodeExtra{}
	}
	return *t.extras[id]
}

// editExtra returns the optional fields of a node for modification, and allocates them on first use.
func (t *Tree) editExtra(id nodeID) *nodeExtra {
	if n := t.at(id); !n.has(inExtras) {
		n.flags |= inExtras
		t.extras[id] = &nodeExtra{}
	}
	return t.extras[id]
}
