package tree

import (
	"cmp"

	"github.com/kvctrl/kvctrl/routers"
)

// Tree is the prefix tree of all cached chunks.
//
// Concurrency: a Tree and its views must be used by one goroutine at a time.
type Tree struct {
	blockSize  int         // tokens per router block
	hasher     BlockHasher // nil if block hashes do not have to match vLLM's
	loadTokens TokenLoader // nil if updates carry their token IDs

	namespaces map[namespaceKey]*namespace // all chunks, by model and tenant
	servers    map[string]*server          // servers that have copies or views, by ID
	views      []*View                     // all open views
	interner   copyInterner

	numChunks     int // chunks that have at least one copy
	numMisaligned int // chunks whose size is not a multiple of blockSize

	// Each gap of each open view is in one of the two queues. See gaps.go.
	tracksGaps  bool  // set by TrackGaps
	newGaps     []gap // gaps that have never been resolved, oldest first
	checkedGaps []gap // gaps that have been resolved, least recently resolved first

	epoch      uint32 // number of calls to AdvanceEpoch
	numChanges int    // total length of the change logs of all views
	maxChanges int    // limit for numChanges, above which the older half of each log is discarded
}

// server is the tree's state for one MP server.
type server struct {
	views     []*View // open views that include the server
	numCopies int     // number of chunks that the server holds
}

// BlockHasher computes vLLM's chained hashes for the blocks of one chunk. parentState is the state that the
// BlockHasher returned for the chunk's parent, or nil for the first chunk of a prompt.
type BlockHasher func(parentState []byte, tokens routers.PackedTokens) (blockHashes []uint64, state []byte)

// TokenLoader returns the token IDs of a chunk, or false if they are not available.
type TokenLoader func(routers.ChunkID) (routers.PackedTokens, bool)

// New returns an empty tree for routers whose blocks have blockSize tokens. hasher is nil if block
// hashes do not have to be derived from token IDs.
func New(blockSize int, hasher BlockHasher) *Tree { return NewLazy(blockSize, hasher, nil) }

// NewLazy is like New, for updates that carry no token IDs (see routers.LazySource). The tree calls load
// only to run the hasher, and does not retain the result.
func NewLazy(blockSize int, hasher BlockHasher, load TokenLoader) *Tree {
	return &Tree{
		blockSize:  blockSize,
		hasher:     hasher,
		loadTokens: load,
		namespaces: map[namespaceKey]*namespace{},
		servers:    map[string]*server{},
		maxChanges: defaultMaxChanges,
	}
}

// BlockSize returns the number of tokens in a router block.
func (t *Tree) BlockSize() int { return t.blockSize }

// Update records the current state of the given chunks and updates all open views.
func (t *Tree) Update(chunks []routers.Chunk) {
	for i := range chunks {
		t.updateChunk(&chunks[i])
	}
	if t.numChanges > t.maxChanges {
		// Keep the newer half, which even fast readers may not have consumed yet.
		t.truncateChanges(func(changes []change) int { return len(changes) / 2 })
	}
}

// updateChunk inserts, changes or removes one chunk, according to its copies.
func (t *Tree) updateChunk(c *routers.Chunk) {
	key := namespaceKey{model: c.Model, salt: c.Salt}
	copies := t.interner.intern(c.Copies)
	var n *node
	if ns := t.namespaces[key]; ns != nil {
		n = ns.nodes[c.Hash]
	}
	// A hash determines its parent. If a source reports another parent anyway, the chunk is replaced.
	if n != nil && n.isCached() && (copies == nil || n.parentHash() != c.Parent) {
		t.remove(n)
	}
	if copies == nil {
		return
	}
	if n == nil || !n.isCached() {
		n = t.insert(key, c)
	}
	if c.Text.Len() > 0 {
		n.ensureExtra().tokens = c.Text
	}
	t.setCopies(n, copies)
}

// insert adds a chunk to the tree, without its copies.
func (t *Tree) insert(key namespaceKey, c *routers.Chunk) *node {
	ns := t.namespaces[key]
	if ns == nil {
		ns = &namespace{namespaceKey: key, nodes: map[string]*node{}}
		t.namespaces[key] = ns
	}
	n := ns.getOrCreate(c.Hash)
	n.numBlocks = 0
	if numTokens := cmp.Or(c.Text.Len(), c.NumTokens); numTokens%t.blockSize == 0 {
		n.numBlocks = int32(numTokens / t.blockSize)
	}
	t.numChunks++
	if n.numBlocks == 0 {
		t.numMisaligned++
	}
	if !n.isLinked() {
		n.link(c.Parent)
	}
	return n
}

// remove retracts a chunk from all views and removes it. If the chunk has children, its node remains as
// a placeholder.
func (t *Tree) remove(n *node) {
	t.setCopies(n, nil)
	t.numChunks--
	if n.numBlocks == 0 {
		t.numMisaligned--
	}
	if n.extra != nil {
		n.extra.tokens = routers.PackedTokens{} // a change log may keep the node for minutes
	}
	t.unlinkIfUnused(n)
}

// unlinkIfUnused turns a node without copies and bridges into a placeholder, or deletes it if it has no children.
func (t *Tree) unlinkIfUnused(n *node) {
	if n.isLinked() {
		return
	}
	parent := n.parent
	n.detach()
	t.deleteIfUnused(n)
	if parent != nil {
		t.deleteIfUnused(parent)
	}
}

// deleteIfUnused deletes a placeholder that has no children.
func (t *Tree) deleteIfUnused(n *node) {
	if n.isLinked() || n.firstChild != nil {
		return
	}
	ns := n.namespace
	delete(ns.nodes, n.hash)
	if len(ns.nodes) == 0 {
		delete(t.namespaces, ns.namespaceKey)
	}
}

// setCopies replaces the copies of a chunk and refreshes the views of the servers whose copy changed.
func (t *Tree) setCopies(n *node, copies *copySet) {
	previous := n.copies
	if previous == copies {
		return
	}
	n.copies = copies
	for _, c := range previous.list() {
		if copies.tiersOn(c.Server) == 0 {
			s := t.servers[c.Server]
			s.numCopies--
			s.refresh(n)
			t.deleteServerIfUnused(c.Server)
		}
	}
	for _, c := range copies.list() {
		previousTiers := previous.tiersOn(c.Server)
		if previousTiers == c.Tiers {
			continue
		}
		s := t.getOrCreateServer(c.Server)
		if previousTiers == 0 {
			s.numCopies++
		}
		s.refresh(n)
	}
}

// refresh updates the publication of a chunk in all views of the server.
func (s *server) refresh(n *node) {
	for _, v := range s.views {
		v.refresh(n)
	}
}

// getOrCreateServer returns the state of the server with the given ID, and creates the state if necessary.
func (t *Tree) getOrCreateServer(id string) *server {
	s := t.servers[id]
	if s == nil {
		s = &server{}
		t.servers[id] = s
	}
	return s
}

// deleteServerIfUnused deletes the state of a server that has neither copies nor views.
func (t *Tree) deleteServerIfUnused(id string) {
	if s := t.servers[id]; s != nil && s.numCopies == 0 && len(s.views) == 0 {
		delete(t.servers, id)
	}
}

// computeBlockHashes runs the BlockHasher for a chunk whose parent is published, unless it has already run. It
// returns false if the chunk's token IDs are not available.
func (t *Tree) computeBlockHashes(n *node) bool {
	if t.hasher == nil || n.blockHashes() != nil {
		return true
	}
	// vLLM also hashes the salt and the LoRA adapter, so the BlockHasher's result would not match the engine's.
	if _, adapter := routers.SplitLoRATag(n.namespace.model); adapter != "" || n.namespace.salt != "" {
		return true
	}
	tokens := n.tokens()
	if tokens.Len() == 0 && t.loadTokens != nil {
		tokens, _ = t.loadTokens(n.chunkID())
	}
	if tokens.Len() == 0 {
		return false
	}
	var parentState []byte
	if n.parent != nil {
		parentState = n.parent.extra.hashState
	}
	extra := n.ensureExtra()
	extra.blockHashes, extra.hashState = t.hasher(parentState, tokens)
	return true
}
