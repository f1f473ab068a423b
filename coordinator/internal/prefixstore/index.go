package prefixstore

import (
	"bytes"
	"crypto/sha256"
	"hash/maphash"
)

// nodeID identifies a node of the index. The zero value means no node.
type nodeID uint32

// node is a chunk in the prefix tree. A node without token IDs is a placeholder for the parent of another node. Nodes
// contain no pointers, so Go's garbage collector does not scan them.
type node struct {
	key      [inlineHash]byte // the hash, or its SHA-256 if it is longer than inlineHash
	offset   int64            // of the first token in the prompt; -1 if unknown
	linkedAt uint64           // value of Store.links when the parent became known; 0 while it is unknown
	parent   nodeID
	next     nodeID // in the same bucket, or in the free list
	children uint32
	usedIn   uint32 // the last collection cycle in which the chunk was cached, pinned or reported
	indexed  uint32 // ID of the generation of the fragment index to which the chunk was added
	location
	hashLen uint8 // 0 for a free node
	width   uint8 // bytes per token; 0 for a placeholder
	local   bool  // learned from an engine, so the other replicas may lack it
	omitted bool  // Needs returned false after the last cycle that found the chunk in use
}

func (n *node) hasTokens() bool   { return n.width != 0 }
func (n *node) parentKnown() bool { return n.linkedAt != 0 }
func (n *node) numTokens() int    { return int(n.size) / int(n.width) }

// end returns the offset at which a child of the chunk begins, or -1 if that is unknown.
func (n *node) end() int64 {
	if !n.hasTokens() || n.offset < 0 {
		return -1
	}
	return n.offset + int64(n.numTokens())
}

const (
	inlineHash   = 32
	nodesPerPage = 1024
)

// index maps hashes to nodes. It is a chained hash table whose shards grow separately, so that no insertion holds the
// store's lock for long.
type index struct {
	seed       maphash.Seed
	pages      []*[nodesPerPage]node
	limit      nodeID // all IDs in use are smaller
	free       nodeID
	shards     [256]shard
	longHashes map[nodeID][]byte
}

type shard struct {
	buckets []nodeID // the length is a power of two
	nodes   int
}

func newIndex() index {
	return index{seed: maphash.MakeSeed(), limit: 1, longHashes: map[nodeID][]byte{}}
}

func keyOf(hash []byte) (key [inlineHash]byte) {
	if len(hash) > inlineHash {
		return sha256.Sum256(hash)
	}
	copy(key[:], hash)
	return key
}

func (x *index) at(id nodeID) *node { return &x.pages[id/nodesPerPage][id%nodesPerPage] }

// hash returns a copy of a node's hash.
func (x *index) hash(id nodeID) []byte { return bytes.Clone(x.borrowHash(id)) }

// borrowHash returns a node's hash without copying it. The result is valid while the store's lock is held.
func (x *index) borrowHash(id nodeID) []byte {
	n := x.at(id)
	if n.hashLen > inlineHash {
		return x.longHashes[id]
	}
	return n.key[:n.hashLen]
}

func (x *index) shardOf(key *[inlineHash]byte) (*shard, uint64) {
	sum := maphash.Bytes(x.seed, key[:])
	return &x.shards[sum>>56], sum
}

func (s *shard) bucket(sum uint64) *nodeID { return &s.buckets[sum&uint64(len(s.buckets)-1)] }

// find returns the node of a hash, or 0 and nil.
func (x *index) find(hash []byte) (nodeID, *node) {
	key := keyOf(hash)
	s, sum := x.shardOf(&key)
	if s.nodes == 0 {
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

// insert adds a placeholder for a hash that the index does not contain.
func (x *index) insert(hash []byte) (nodeID, *node) {
	id := x.free
	if id != 0 {
		x.free = x.at(id).next
	} else {
		id = x.limit
		x.limit++
		if int(id/nodesPerPage) == len(x.pages) {
			x.pages = append(x.pages, new([nodesPerPage]node))
		}
	}
	n := x.at(id)
	*n = node{key: keyOf(hash), hashLen: uint8(len(hash)), offset: -1}
	if len(hash) > inlineHash {
		x.longHashes[id] = bytes.Clone(hash)
	}
	s, sum := x.shardOf(&n.key)
	if s.nodes >= len(s.buckets) {
		x.grow(s)
	}
	bucket := s.bucket(sum)
	n.next = *bucket
	*bucket = id
	s.nodes++
	return id, n
}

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

func (x *index) remove(id nodeID) {
	n := x.at(id)
	s, sum := x.shardOf(&n.key)
	link := s.bucket(sum)
	for *link != id {
		link = &x.at(*link).next
	}
	*link = n.next
	s.nodes--
	delete(x.longHashes, id)
	*n = node{next: x.free}
	x.free = id
}
