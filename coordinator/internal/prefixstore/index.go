package prefixstore

import (
	"bytes"
	"crypto/sha256"
	"hash/maphash"
)

// nodeID identifies a node of the index. The zero value means no node.
type nodeID uint32

// node is a chunk in the prefix tree. A node without token IDs is a placeholder: either a parent whose content has not
// arrived, or a chunk whose token IDs were lost to damage. Nodes contain no pointers, so Go's garbage collector does
// not scan them.
type node struct {
	// key is the chunk hash padded with zeros, or the SHA-256 of a chunk hash that is longer than inlineHashBytes.
	key [inlineHashBytes]byte
	// offset is the position of the chunk's first token in the prompt, or -1 if the position is unknown.
	offset int64
	// linkedAt is the value of the logical clock Store.linkClock when the parent became known. It is 0 while the parent
	// is unknown.
	linkedAt uint64
	// parent is the node of the preceding chunk. It is 0 for the first chunk of a prompt and while the parent is
	// unknown.
	parent nodeID
	// next is the next node in the same hash bucket or, for a free node, in the free list. 0 ends the list.
	next nodeID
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
	// hashLen is the length of the chunk hash in bytes, or 0 for a free node.
	hashLen uint8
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

// endOffset returns the offset at which a child of the chunk begins. It returns -1 for a placeholder and for a chunk
// with an unknown offset.
func (n *node) endOffset() int64 {
	if !n.hasTokens() || n.offset < 0 {
		return -1
	}
	return n.offset + int64(n.numTokens())
}

const (
	// inlineHashBytes is the length of the longest chunk hash that is stored in the node itself.
	inlineHashBytes = 32
	// nodesPerPage is the number of nodes that the index allocates at once.
	nodesPerPage = 1024
)

// index maps chunk hashes to nodes. It is a chained hash table whose shards grow separately, so that no insertion holds
// the store's lock for long. Store.mu guards the index.
type index struct {
	// seed is the random seed of the table hash, which selects the shard and the bucket of a key.
	seed maphash.Seed
	// pages holds the nodes by ID. Pages never move, so a *node remains valid when the index grows.
	pages []*[nodesPerPage]node
	// idLimit is one more than the highest node ID that has been allocated.
	idLimit nodeID
	// freeList is the first of the removed nodes whose IDs can be reused, or 0. node.next links these nodes.
	freeList nodeID
	// shards are the parts of the hash table. The top 8 bits of the table hash select the shard.
	shards [256]shard
	// longHashes maps a node to its chunk hash if that hash is longer than inlineHashBytes.
	longHashes map[nodeID][]byte
}

// shard is an independently resized part of the index's hash table.
type shard struct {
	// buckets holds the first node of each chain, or 0 for an empty chain. The length is 0 or a power of two.
	buckets []nodeID
	// numNodes is the number of nodes in all chains of the shard.
	numNodes int
}

// newIndex returns an empty index.
func newIndex() index {
	return index{seed: maphash.MakeSeed(), idLimit: 1, longHashes: map[nodeID][]byte{}}
}

// keyOf returns the value of node.key for a chunk hash.
func keyOf(hash []byte) (key [inlineHashBytes]byte) {
	if len(hash) > inlineHashBytes {
		return sha256.Sum256(hash)
	}
	copy(key[:], hash)
	return key
}

// at returns the node with an ID, which must be less than idLimit. The node may be free.
func (x *index) at(id nodeID) *node { return &x.pages[id/nodesPerPage][id%nodesPerPage] }

// hash returns a copy of a node's hash.
func (x *index) hash(id nodeID) []byte { return bytes.Clone(x.borrowHash(id)) }

// borrowHash returns a node's hash without copying it. The result is valid while the store's lock is held.
func (x *index) borrowHash(id nodeID) []byte {
	n := x.at(id)
	if n.hashLen > inlineHashBytes {
		return x.longHashes[id]
	}
	return n.key[:n.hashLen]
}

// shardOf returns the shard of a key and the key's table hash, which is the argument for shard.bucket.
func (x *index) shardOf(key *[inlineHashBytes]byte) (*shard, uint64) {
	sum := maphash.Bytes(x.seed, key[:])
	return &x.shards[sum>>56], sum
}

// bucket returns a pointer to the head of the chain for the table hash sum. The shard must have buckets.
func (s *shard) bucket(sum uint64) *nodeID { return &s.buckets[sum&uint64(len(s.buckets)-1)] }

// find returns the ID and the node for a chunk hash, or 0 and nil if there is none. The node may be a placeholder.
func (x *index) find(hash []byte) (nodeID, *node) {
	key := keyOf(hash)
	s, sum := x.shardOf(&key)
	if s.numNodes == 0 {
		return 0, nil
	}
	for id := *s.bucket(sum); id != 0; {
		n := x.at(id)
		if n.key == key && int(n.hashLen) == len(hash) {
			return id, n
		}
		id = n.next
	}
	return 0, nil
}

// insert adds a placeholder for a chunk hash that the index does not contain, and returns the new ID and node.
func (x *index) insert(hash []byte) (nodeID, *node) {
	id := x.freeList
	if id != 0 {
		x.freeList = x.at(id).next
	} else {
		id = x.idLimit
		x.idLimit++
		if int(id/nodesPerPage) == len(x.pages) {
			x.pages = append(x.pages, new([nodesPerPage]node))
		}
	}
	n := x.at(id)
	*n = node{key: keyOf(hash), hashLen: uint8(len(hash)), offset: -1}
	if len(hash) > inlineHashBytes {
		x.longHashes[id] = bytes.Clone(hash)
	}
	s, sum := x.shardOf(&n.key)
	if s.numNodes >= len(s.buckets) {
		x.grow(s)
	}
	bucket := s.bucket(sum)
	n.next = *bucket
	*bucket = id
	s.numNodes++
	return id, n
}

// grow doubles the number of buckets of a shard, to at least 4, and rehashes the shard's nodes.
func (x *index) grow(s *shard) {
	old := s.buckets
	s.buckets = make([]nodeID, max(2*len(old), 4))
	for _, id := range old {
		for id != 0 {
			n := x.at(id)
			next := n.next
			_, sum := x.shardOf(&n.key)
			bucket := s.bucket(sum)
			n.next = *bucket
			*bucket = id
			id = next
		}
	}
}

// remove deletes a node from the hash table and adds its ID to the free list. The caller must release the node's token
// IDs and update the parent's numChildren.
func (x *index) remove(id nodeID) {
	n := x.at(id)
	s, sum := x.shardOf(&n.key)
	link := s.bucket(sum)
	for *link != id {
		link = &x.at(*link).next
	}
	*link = n.next
	s.numNodes--
	delete(x.longHashes, id)
	*n = node{next: x.freeList}
	x.freeList = id
}
