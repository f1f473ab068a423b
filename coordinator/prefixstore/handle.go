package prefixstore

import "sync/atomic"

// A watcher can keep its own state for each chunk in an array that is indexed by node ID, instead of a second hash
// table. A Handle keeps the ID from being reused. It does not keep the token IDs: if the chunk is collected, its node
// remains as a placeholder.

// ID identifies a node of the store. IDs are small and dense, and 0 means no node.
type ID = nodeID

// Handle is a counted reference to a node. The zero value refers to no node, and its methods do nothing.
//
// A Handle is valid only while the Watcher that returned it is open.
type Handle struct {
	ID    ID
	count *atomic.Uint32
}

// Retain adds a reference, which needs its own call to Release.
func (h Handle) Retain() {
	if h.ID != 0 {
		h.count.Add(1)
	}
}

// Release drops a reference.
func (h Handle) Release() {
	if h.ID != 0 {
		h.count.Add(^uint32(0))
	}
}

// Found describes the node of a chunk.
type Found struct {
	Handle
	// Resolved is true if the chunk's token IDs and parent are known. Otherwise the other fields are zero.
	Resolved  bool
	NumTokens int
	// Parent and ParentID identify the preceding chunk. They are zero for the first chunk of a prompt.
	Parent   string
	ParentID ID
}

// Acquire looks up a chunk, without disk I/O. The caller must release the result's Handle.
//
// Concurrency: Acquire, IDOf and HashOf must be called by one goroutine at a time.
func (w *Watcher) Acquire(hash []byte) (f Found) {
	s := w.store
	s.mu.RLock()
	defer s.mu.RUnlock()
	id, n := s.index.findNear(hash, &w.cursor)
	if n == nil {
		return f
	}
	f.Handle = Handle{id, &n.handles}
	f.Retain()
	f.Resolved = n.hasTokens() && n.parentKnown()
	if f.Resolved {
		f.NumTokens = n.numTokens()
		f.ParentID = n.parent
	}
	if f.ParentID != 0 {
		f.Parent = string(s.index.borrowHash(n.parent))
	}
	return f
}

// IDOf returns the ID of a chunk's node, or 0. Unless the node has a Handle, the ID may be reused at any time.
func (w *Watcher) IDOf(hash []byte) ID {
	w.store.mu.RLock()
	defer w.store.mu.RUnlock()
	id, _ := w.store.index.findNear(hash, &w.cursor)
	return id
}

// HashOf returns the chunk hash of a node that the caller has retained.
func (w *Watcher) HashOf(id ID) string {
	w.store.mu.RLock()
	defer w.store.mu.RUnlock()
	w.cursor = id
	return string(w.store.index.borrowHash(id))
}

// ReleaseID drops a reference to a node that the caller has retained.
func (w *Watcher) ReleaseID(id ID) {
	w.store.mu.RLock()
	defer w.store.mu.RUnlock()
	Handle{id, &w.store.index.at(id).handles}.Release()
}

// forget removes a chunk. A node with a Handle remains as an empty placeholder. The caller holds Store.mu for writing,
// and is responsible for the node's parent and children.
func (s *Store) forget(id nodeID, n *node) {
	if n.hasTokens() {
		s.counters.collected++
	}
	s.dropTokens(id, n)
	if n.handles.Load() == 0 {
		s.index.remove(id)
		return
	}
	n.offset = -1
	n.parent = 0
	n.linkedAt = 0
	n.numChildren = 0
}
