package prefixstore

import (
	"cmp"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// applyTimeout is the longest time that Put or Fetch waits for room in a full backlog. See Store.awaitBacklog.
const applyTimeout = 250 * time.Millisecond

// Put stores a chunk from the Raft log. If c.ParentKnown is true, Put records c.Parent without verifying it. An invalid
// chunk is ignored. Put may wait up to 250 ms for a slow disk. If the budget is reached or the disk does not keep up,
// the chunk is rejected and counted in Stats.Rejected.
//
// Ownership: Put copies the chunk.
func (s *Store) Put(c *Chunk) { s.put(c, false, applyTimeout) }

// Learn computes the hash of a chunk from an inference engine's own KV events, stores the chunk at this replica only,
// and returns the hash. parent is the hash of the preceding chunk, or empty for the first chunk of a prompt.
//
// Learn never waits for the disk, and returns the hash even if the chunk is rejected. It returns nil if the store has
// no hash function.
func (s *Store) Learn(parent []byte, tokens []uint32) (hash []byte) {
	h := s.hash.Load()
	if h == nil {
		return nil
	}
	c := Chunk{Hash: (*h)(nil, parent, tokens), Offset: -1, Parent: parent, ParentKnown: true}
	c.Packed, c.Width = blend.Pack(nil, tokens)
	s.put(&c, true, 0)
	return c.Hash
}

// put adds a chunk to the store, or merges it into the existing node with the same hash. It stores the token IDs if
// Chunk.replacesTokensOf is true, fills in an unknown offset, and restarts the chunk's retention period. If the node
// has changed, put also links the chunk or registers it as an orphan, adds it to the fragment index, and notifies the
// watchers.
//
// localOnly is true if the chunk was learned from an engine or a request, so that other replicas may lack it. A call
// with localOnly false clears node.localOnly. diskTimeout is the longest time to wait for room in a full backlog; 0
// means no waiting.
//
// put reports whether it stored token IDs or an offset. It returns false for a chunk that is invalid, already stored,
// or rejected by admit, and in a store with Options.Discard. The caller must not hold Store.mu.
func (s *Store) put(c *Chunk, localOnly bool, diskTimeout time.Duration) (changed bool) {
	if s.opts.Discard || !c.valid() {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	id, n := s.index.find(c.Hash)
	if c.replacesTokensOf(n) && s.needsSegment(len(c.Packed)) && s.backlogFull() {
		s.awaitBacklog(diskTimeout)
		id, n = s.index.find(c.Hash) // The index may have changed during the wait.
	}
	likelyParent := s.lastChanged
	if c.replacesTokensOf(n) {
		if !s.admit(len(c.Packed)) {
			s.rejectedEnds.add(c, s.currentCycle)
			return false
		}
		if n == nil {
			id, n = s.index.insert(c.Hash)
		}
		likelyParent = cmp.Or(n.parent, likelyParent)
		s.setTokens(id, n, c, s.appendTokens(c.Packed))
		n.localOnly = localOnly
		changed = true
	}
	n.lastUsedCycle = s.currentCycle
	n.localOnly = n.localOnly && localOnly
	if n.offset < 0 && c.hasOffset() {
		n.offset = c.Offset
		changed = true
	}
	if !changed {
		return false
	}
	s.linkOrOrphan(id, n, c, likelyParent)
	s.indexFragment(id, n, c.Packed)
	s.notify(c.Hash)
	return true
}

// linkOrOrphan links the changed node n, whose ID is id, to the parent of c, or else registers it as an orphan. The
// caller holds Store.mu for writing.
func (s *Store) linkOrOrphan(id nodeID, n *node, c *Chunk, likelyParent nodeID) {
	if c.ParentKnown && !n.parentKnown() {
		s.link(id, n, c.Parent)
	}
	if !n.parentKnown() {
		s.orphans[id] = orphan{likelyParent: likelyParent}
		s.counters.orphansAdded++
		s.ExpectGaps()
	}
	s.lastChanged = id
}

// replacesTokensOf reports whether the token IDs of c must be stored in n, the node with the same hash. That is the
// case if n is nil or a placeholder, or if n is an orphan and c has a known parent. An orphan's token IDs have not been
// verified against its hash, so verified token IDs replace them.
func (c *Chunk) replacesTokensOf(n *node) bool {
	return n == nil || !n.hasTokens() || !n.parentKnown() && c.ParentKnown
}

// admit reports whether size more bytes of token IDs can be stored. Bytes that fit into the active segment are always
// admitted. A new segment requires room in both the budget and the backlog. Otherwise, admit records the rejection and
// its reason for Stats. The caller holds Store.mu for writing.
func (s *Store) admit(size int) bool {
	if !s.needsSegment(size) {
		return true
	}
	switch {
	case int64(s.numSegments+1)*segmentSize > s.opts.Budget:
		s.reject(BudgetReached)
	case s.backlogFull() && s.writeErr != nil:
		s.reject(conditionOf(s.writeErr))
	case s.backlogFull():
		s.reject(DiskSlow)
	default:
		return true
	}
	return false
}

// setTokens replaces the token IDs of node n, whose ID is id, with those of c, which are stored at the given location.
// It also copies c.Offset if that is known. The caller holds Store.mu for writing.
func (s *Store) setTokens(id nodeID, n *node, c *Chunk, at location) {
	if n.parentKnown() { // The link was verified for token IDs that were lost to damage.
		s.unlink(n)
	}
	s.dropTokens(id, n)
	n.location = at
	n.width = uint8(c.Width)
	if c.hasOffset() {
		n.offset = c.Offset
	}
	s.numChunks++
}

// dropTokens turns node n, whose ID is id, into a placeholder. It releases the token IDs and removes the node from the
// fragment index and from the orphans. The link to the parent remains. The caller holds Store.mu for writing.
func (s *Store) dropTokens(id nodeID, n *node) {
	if !n.hasTokens() {
		return
	}
	s.releaseTokens(n.location)
	s.unindexFragment(n)
	n.location = location{}
	n.width = 0
	s.numChunks--
	delete(s.orphans, id)
}

// link records parentHash as the parent of node n, whose ID is id, advances the link clock, and removes the node from
// the orphans. An empty parentHash marks the first chunk of a prompt. A parent that is not in the index is added as a
// placeholder. A localOnly node without an offset gets the end offset of its parent.
//
// link leaves n unlinked if n would become its own ancestor. The caller holds Store.mu for writing.
func (s *Store) link(id nodeID, n *node, parentHash []byte) {
	var offset int64
	if len(parentHash) > 0 {
		cursor := s.lastChanged
		parentID, parent := s.index.findNear(parentHash, &cursor)
		if parent == nil {
			parentID, parent = s.index.insert(parentHash)
			s.ExpectGaps()
		}
		if parentID == id || n.numChildren > 0 && s.isAncestor(id, parentID) {
			return
		}
		n.parent = parentID
		parent.numChildren++
		offset = parent.endOffset()
	}
	// Engines report no offsets. A chunk that a server reports without one keeps none, so CacheBlend does not match it,
	// as in LMCache.
	if n.offset < 0 && n.localOnly {
		n.offset = offset
	}
	s.linkClock++
	n.linkedAt = s.linkClock
	delete(s.orphans, id)
}

// unlink marks the parent of a node as unknown. It restarts the retention period of the former parent, so that
// ResolveOrphans can find that parent again. The caller holds Store.mu for writing.
func (s *Store) unlink(n *node) {
	if n.parent != 0 {
		parent := s.index.at(n.parent)
		parent.numChildren--
		parent.lastUsedCycle = s.currentCycle
	}
	n.parent = 0
	n.linkedAt = 0
}

// isAncestor reports whether ancestor is the node id or one of that node's ancestors. The caller holds Store.mu.
func (s *Store) isAncestor(ancestor, id nodeID) bool {
	for ; id != 0; id = s.index.at(id).parent {
		if id == ancestor {
			return true
		}
	}
	return false
}
