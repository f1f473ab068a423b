package prefixstore

import (
	"bytes"
	"crypto/sha256"
	"math"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/internal/osutil/slabmap"
)

// maxOffset is the largest offset of a chunk. The store treats a larger one as unknown.
const maxOffset = math.MaxInt64 - segmentSize

// nodeID identifies a node of the index. The zero value means no node.
type nodeID = slabmap.ID

// node is a chunk in the prefix tree. A node without token IDs is a placeholder: either a parent whose content has not
// arrived, or a chunk whose token IDs were lost to damage. Nodes must contain no pointers.
type node struct {
	// offset is the position of the chunk's first token in the prompt, or -1 if the position is unknown.
	offset int64
	// linkedAt is the value of the logical clock Store.linkClock when the parent became known. It is 0 while the parent
	// is unknown.
	linkedAt uint64
	// parent is the node of the preceding chunk. It is 0 for the first chunk of a prompt and while the parent is
	// unknown.
	parent nodeID
	// numChildren is the number of nodes whose parent is this node. A node with children is never collected.
	numChildren uint32
	// lastUsedCycle is the last collection cycle in which the chunk was marked as in use, was passed to put, or lost a
	// child through unlink. The chunk's retention period counts from this cycle.
	lastUsedCycle uint32
	// fragmentGenID is the ID of the fragmentGeneration to which the chunk was added, or 0. That generation may have
	// been dropped since.
	fragmentGenID uint32
	// location is the position of the token IDs in the segments. It is zero for a placeholder.
	location
	// handles is the number of references from watchers. See Handle.
	handles atomic.Uint32
	// width is the number of bytes per stored token, or 0 for a placeholder.
	width uint8
	// localOnly is true if the chunk has arrived only through Learn or Offer, so that other replicas may lack it.
	localOnly bool
	// omittedFromReport is true if Store.Needs has returned false for the chunk since a collection cycle last found the
	// chunk in use. It extends the retention period to omittedGraceCycles.
	omittedFromReport bool
}

// hasTokens reports whether the chunk's token IDs are stored, which means that the node is not a placeholder.
func (n *node) hasTokens() bool { return n.width != 0 }

// parentKnown reports whether the node is linked to a parent or is known to be the first chunk of a prompt.
func (n *node) parentKnown() bool { return n.linkedAt != 0 }

// numTokens returns the number of tokens in the chunk. The node must not be a placeholder.
func (n *node) numTokens() int { return int(n.size) / int(n.width) }

// endOffset returns the offset at which a child of the chunk begins. It returns -1 for a placeholder, and for a chunk
// whose offset is unknown or absurdly large.
func (n *node) endOffset() int64 {
	if !n.hasTokens() || n.offset < 0 || n.offset > maxOffset-segmentSize {
		return -1
	}
	return n.offset + int64(n.numTokens())
}

// index maps chunk hashes to nodes. Store.mu guards it.
type index struct {
	nodes slabmap.Map[node]
	// longHashes holds the chunk hashes that do not fit into a key, by node.
	longHashes map[nodeID][]byte
}

// longHashScope is the scope of the keys that are the SHA-256 of a longer chunk hash.
const longHashScope = 1

// newIndex returns an empty index.
func newIndex() index { return index{longHashes: map[nodeID][]byte{}} }

func keyOf(hash []byte) slabmap.Key {
	if len(hash) > slabmap.MaxHash {
		digest := sha256.Sum256(hash)
		return slabmap.KeyOf(longHashScope, digest[:])
	}
	return slabmap.KeyOf(0, hash)
}

// idLimit returns one more than the highest node ID that has been allocated.
func (x *index) idLimit() nodeID { return x.nodes.Limit() }

// at returns the node with an ID from 1 to below idLimit. The node may be free.
func (x *index) at(id nodeID) *node { return x.nodes.At(id) }

// hash returns a copy of a node's hash.
func (x *index) hash(id nodeID) []byte { return bytes.Clone(x.borrowHash(id)) }

// borrowHash returns a node's hash without copying it, or nil for a free node. The result is valid while the store's
// lock is held.
func (x *index) borrowHash(id nodeID) []byte {
	if !x.nodes.Listed(id) {
		return nil
	}
	if key := x.nodes.Key(id); key.Scope() != longHashScope {
		return key.Hash()
	}
	return x.longHashes[id]
}

// find returns the ID and the node for a chunk hash, or 0 and nil if there is none. The node may be a placeholder.
func (x *index) find(hash []byte) (nodeID, *node) { return x.nodes.Find(keyOf(hash)) }

// findNear is like find, but first tries the node *cursor and its neighbors, and then moves the cursor to the result.
// The chunks of a prompt usually have consecutive IDs, so a walk along a prompt avoids the hash table's cache misses.
func (x *index) findNear(hash []byte, cursor *nodeID) (id nodeID, n *node) {
	if len(hash) > 0 {
		for _, id := range [...]nodeID{*cursor, *cursor + 1, *cursor - 1} {
			if id != 0 && id < x.idLimit() && bytes.Equal(x.borrowHash(id), hash) {
				*cursor = id
				return id, x.at(id)
			}
		}
	}
	id, n = x.find(hash)
	if id != 0 {
		*cursor = id
	}
	return id, n
}

// insert adds a placeholder for a chunk hash that the index does not contain, and returns the new ID and node.
func (x *index) insert(hash []byte) (nodeID, *node) {
	id, n := x.nodes.Insert(keyOf(hash))
	n.offset = -1
	if len(hash) > slabmap.MaxHash {
		x.longHashes[id] = bytes.Clone(hash)
	}
	return id, n
}

// remove deletes a node. The caller must release the node's token IDs and update the parent's numChildren.
func (x *index) remove(id nodeID) {
	x.nodes.Delete(id)
	delete(x.longHashes, id)
}
