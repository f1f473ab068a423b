package prefixstore

import (
	"bytes"
	"cmp"
	"errors"
	"math"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// DefaultBudget is the default of Options.Budget. It holds about 20 million chunks of 256 tokens.
const DefaultBudget = 16 << 30

// HashFunc appends the hash of a chunk. parent is empty for the first chunk of a prompt.
type HashFunc = func(dst, parent []byte, tokens []uint32) []byte

// Options configure a Store. The zero value keeps all token IDs in memory.
type Options struct {
	// Path is the file for the token IDs, or "" to keep them in memory. The file is created when the first segment is
	// full, so the directory need not exist or be locked before content arrives.
	Path string
	// Budget limits the size of the file, in bytes.
	Budget int64
	// Memory limits the token IDs in memory, in bytes: a sixteenth for recently written segments, and three
	// quarters for segments that wait for the disk. The fragment index has a separate limit of the same size. 0 means
	// no cache and no fragment index. In a store without a file, 0 means no limit for the fragment index.
	Memory int64
	// Discard makes the store drop all content. Import still validates its input. A state with such a store must not
	// be written to a snapshot, because the snapshot would have no token IDs.
	Discard bool
	// Hash verifies parents. See also SetHash.
	Hash HashFunc
	// FreeSpace returns the free bytes of a directory's file system. Tests replace it.
	FreeSpace func(dir string) (int64, error)
}

// Chunk is the content of a chunk.
type Chunk struct {
	Hash   []byte
	Offset int64  // of the first token in the prompt; -1 if unknown
	Packed []byte // the token IDs, as blend.Pack returns them
	Width  int    // bytes per token in Packed
	// Parent is the hash of the preceding chunk, or empty for the first chunk of a prompt. It is valid only if
	// ParentKnown is true.
	Parent      []byte
	ParentKnown bool
}

func (c *Chunk) appendTokens(dst []uint32) []uint32 { return unpack(dst, c.Packed, c.Width) }

func unpack(dst []uint32, packed []byte, width int) []uint32 {
	return (&blend.Chunk{Tokens: packed, Width: width}).Append(dst)
}

func (c *Chunk) valid() bool {
	return len(c.Hash) > 0 && len(c.Hash) <= math.MaxUint8 && len(c.Parent) <= math.MaxUint8 &&
		c.Width >= 1 && c.Width <= 4 && len(c.Packed) > 0 && len(c.Packed) <= segmentSize && len(c.Packed)%c.Width == 0
}

// Info describes a stored chunk.
type Info struct {
	Offset      int64 // of the first token in the prompt; -1 if unknown
	NumTokens   int
	ParentKnown bool
	Parent      []byte // empty for the first chunk of a prompt
}

// Store holds the content of chunks.
//
// Concurrency: all methods may be called from any goroutine.
type Store struct {
	opts Options
	hash atomic.Pointer[HashFunc]

	mu sync.RWMutex
	segments
	index       index
	chunks      int    // nodes with token IDs
	links       uint64 // number of times that a parent became known
	orphans     map[nodeID]orphan
	lastAdded   nodeID
	cycle       uint32 // number of the current collection cycle
	markedCycle uint32 // the last cycle that has marked all chunks in use
	watchers    []*Watcher
	fragments   fragments
	counters    counters
	importing   time.Time // when a snapshot that is not installed yet last added content

	exportIncomplete bool // the last export omitted content for lack of disk space

	maintenance maintenance
	collecting  sync.Mutex    // held during a collection cycle
	rebuilding  sync.Mutex    // held while the fragment index is rebuilt in the background
	resolving   chan struct{} // holds a value during a search for parents
	searched    searchMark    // guarded by resolving

	rebuildNeeded, writeNeeded, writeDone, closing, writerDone chan struct{}
}

// New returns an empty store. If it has a file, the caller must call Close.
func New(o Options) *Store {
	o.Budget = max(cmp.Or(o.Budget, DefaultBudget), 2*segmentSize)
	s := &Store{
		opts: o, index: newIndex(), orphans: map[nodeID]orphan{}, resolving: make(chan struct{}, 1),
		writeNeeded: make(chan struct{}, 1), writeDone: make(chan struct{}, 1),
		closing: make(chan struct{}), writerDone: make(chan struct{}), rebuildNeeded: make(chan struct{}, 1),
	}
	if o.Hash != nil {
		s.SetHash(o.Hash)
	}
	if o.Path != "" {
		go s.writeSegments() // Close ends it.
	}
	return s
}

// Close stops writing and removes the file, which no later process reads. Call it once.
func (s *Store) Close() error {
	if s.opts.Path == "" {
		return nil
	}
	close(s.closing)
	<-s.writerDone
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writeErr = os.ErrClosed
	if s.file == nil {
		return nil
	}
	// Another process may own the data directory by now, and may have created a new file.
	opened, _ := s.file.Stat()
	named, err := os.Stat(s.opts.Path)
	if err != nil || opened == nil || !os.SameFile(opened, named) {
		return s.file.Close()
	}
	return errors.Join(os.Remove(s.opts.Path), s.file.Close())
}

// SetHash sets the function that verifies parents. Without one, only parents that Put receives are known.
func (s *Store) SetHash(h HashFunc) { s.hash.Store(&h) }

// verifier checks parents by hash. It belongs to one goroutine.
type verifier struct {
	hash   HashFunc // nil if the store has none
	tokens []uint32 // of the chunk that is being checked
	sum    []byte
}

func (s *Store) newVerifier() verifier {
	if h := s.hash.Load(); h != nil {
		return verifier{hash: *h}
	}
	return verifier{}
}

// follows reports whether v.tokens, hashed after parent, give the hash.
func (v *verifier) follows(hash, parent []byte) bool {
	if v.hash == nil || len(parent) != 0 && len(parent) != len(hash) {
		return false
	}
	v.sum = v.hash(v.sum[:0], parent, v.tokens)
	return bytes.Equal(v.sum, hash)
}

// applyTimeout is how long Put waits, once, for a disk that has fallen behind.
const applyTimeout = 250 * time.Millisecond

// Put stores a chunk from the log, and trusts its parent. If the budget is reached or the disk does not keep up, the
// chunk is rejected, and Stats reports that.
//
// Ownership: Put copies the chunk.
func (s *Store) Put(c *Chunk) { s.put(c, false, applyTimeout) }

// Learn stores a chunk from an engine's own events, and returns its hash. It returns nil if the store has no hash
// function.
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

// put reports whether the store has gained token IDs or a parent.
func (s *Store) put(c *Chunk, local bool, timeout time.Duration) (changed bool) {
	if s.opts.Discard || !c.valid() {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	id, n := s.index.find(c.Hash)
	if c.replacesTokensOf(n) && s.needsSegment(len(c.Packed)) && s.backlogFull() {
		s.awaitBacklog(timeout)
		id, n = s.index.find(c.Hash) // The index may have changed during the wait.
	}
	likelyParent := s.lastAdded
	if c.replacesTokensOf(n) {
		if !s.admit(len(c.Packed)) {
			return false
		}
		if n == nil {
			id, n = s.index.insert(c.Hash)
		}
		if n.parentKnown() { // The link was verified for token IDs that were lost to damage.
			likelyParent = cmp.Or(n.parent, likelyParent)
			s.unlink(n)
		}
		s.setTokens(id, n, c)
		n.local = local
		changed = true
	}
	n.usedIn = s.cycle
	n.local = n.local && local
	if n.offset < 0 && c.Offset >= 0 {
		n.offset = c.Offset
		changed = true
	}
	if !changed {
		return false
	}
	if c.ParentKnown && !n.parentKnown() {
		s.link(id, n, c.Parent)
	}
	if !n.parentKnown() {
		s.orphans[id] = orphan{previous: likelyParent}
		s.counters.orphansAdded++
	}
	s.lastAdded = id
	s.indexFragment(id, n, c.Packed)
	s.notify(c.Hash)
	return true
}

// replacesTokensOf reports whether the token IDs of c must be stored for a node, which may be nil. Token IDs without a
// parent are unverified, so verified ones replace them.
func (c *Chunk) replacesTokensOf(n *node) bool {
	return n == nil || !n.hasTokens() || !n.parentKnown() && c.ParentKnown
}

// admit reports whether size more bytes of token IDs can be stored, and counts a rejection otherwise.
func (s *Store) admit(size int) bool {
	if !s.needsSegment(size) {
		return true
	}
	switch {
	case int64(s.inUse+1)*segmentSize > s.opts.Budget:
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

func (s *Store) setTokens(id nodeID, n *node, c *Chunk) {
	s.dropTokens(id, n)
	n.location = s.appendTokens(c.Packed)
	n.width = uint8(c.Width)
	if c.Offset >= 0 {
		n.offset = c.Offset
	}
	s.chunks++
}

// dropTokens turns a node into a placeholder.
func (s *Store) dropTokens(id nodeID, n *node) {
	if !n.hasTokens() {
		return
	}
	s.releaseTokens(n.location)
	s.unindexFragment(n)
	n.location, n.width = location{}, 0
	s.chunks--
	delete(s.orphans, id)
}

// link records the parent of a node, unless that would close a cycle.
func (s *Store) link(id nodeID, n *node, parentHash []byte) {
	var offset int64
	if len(parentHash) > 0 {
		parentID, parent := s.index.find(parentHash)
		if parent == nil {
			parentID, parent = s.index.insert(parentHash)
		}
		if parentID == id || n.children > 0 && s.isAncestor(id, parentID) {
			return
		}
		n.parent = parentID
		parent.children++
		offset = parent.end()
	}
	// Engines report no offsets. A chunk that a server reports without one keeps none, so CacheBlend does not match it,
	// as in LMCache.
	if n.offset < 0 && n.local {
		n.offset = offset
	}
	s.links++
	n.linkedAt = s.links
	delete(s.orphans, id)
}

// unlink forgets the parent of a node. The former parent stays for graceCycles, so that a search can find it again.
func (s *Store) unlink(n *node) {
	if n.parent != 0 {
		parent := s.index.at(n.parent)
		parent.children--
		parent.usedIn = s.cycle
	}
	n.parent, n.linkedAt = 0, 0
}

func (s *Store) isAncestor(ancestor, of nodeID) bool {
	for ; of != 0; of = s.index.at(of).parent {
		if of == ancestor {
			return true
		}
	}
	return false
}

// Lookup describes a chunk from memory. It reports false if the store lacks the chunk's token IDs.
func (s *Store) Lookup(hash []byte) (Info, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.find(hash)
	if n == nil || !n.hasTokens() {
		return Info{}, false
	}
	info := Info{Offset: n.offset, NumTokens: n.numTokens(), ParentKnown: n.parentKnown()}
	if n.parent != 0 {
		info.Parent = s.index.hash(n.parent)
	}
	return info, true
}

// Needs reports whether a report of a chunk should carry its token IDs into the log. It returns false only if the log
// has delivered the token IDs and the parent, and the chunk was in use in the last collection cycle or arrived later.
//
// After returning false, the store keeps the chunk for omittedGraceCycles, or until a cycle finds the chunk in use.
// Replicas that collect the chunk before the report is applied can therefore fetch the chunk from this replica.
func (s *Store) Needs(hash []byte) bool {
	needed := func(n *node) bool {
		return n == nil || !n.hasTokens() || !n.parentKnown() || n.local || n.usedIn < s.markedCycle
	}
	s.mu.RLock()
	_, n := s.index.find(hash)
	isNeeded := needed(n)
	isRetained := !isNeeded && n.omitted
	s.mu.RUnlock()
	if isNeeded || isRetained {
		return isNeeded
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, n = s.index.find(hash); needed(n) {
		return true
	}
	n.omitted = true
	return false
}

// AppendPacked appends a chunk's token IDs in the form of blend.Pack. It reports false if the store lacks them. Token
// IDs that fail their checksum are dropped, so that they are fetched again.
func (s *Store) AppendPacked(dst, hash []byte) (packed []byte, width int, ok bool) {
	for {
		s.mu.RLock()
		_, n := s.index.find(hash)
		if n == nil || !n.hasTokens() {
			s.mu.RUnlock()
			return dst, 0, false
		}
		ref := s.refOf(n)
		s.mu.RUnlock()
		if packed, ok = ref.read(dst); ok {
			return packed, ref.width, true
		}
		s.dropIfUnmoved(hash, ref.location)
	}
}

// dropIfUnmoved handles a failed read. If compaction has not moved the token IDs meanwhile, the file is damaged.
func (s *Store) dropIfUnmoved(hash []byte, at location) {
	s.mu.Lock()
	defer s.mu.Unlock()
	id, n := s.index.find(hash)
	if n == nil || !n.hasTokens() || n.location != at || s.slots[at.slot].data != nil {
		return
	}
	s.dropTokens(id, n)
	s.counters.damaged++
	s.counters.setCondition(Damaged)
	s.notify(hash)
}

var packedBuffers = sync.Pool{New: func() any { return new([]byte) }}

// AppendTokens appends a chunk's token IDs. It reports false if the store lacks them.
func (s *Store) AppendTokens(dst []uint32, hash []byte) ([]uint32, bool) {
	buffer := packedBuffers.Get().(*[]byte)
	defer packedBuffers.Put(buffer)
	packed, width, ok := s.AppendPacked((*buffer)[:0], hash)
	if !ok {
		return dst, false
	}
	*buffer = packed
	return unpack(dst, packed, width), true
}

// Reset removes all chunks.
func (s *Store) Reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.segments = segments{file: s.file}
	s.index = newIndex()
	s.chunks, s.lastAdded = 0, 0
	s.orphans = map[nodeID]orphan{}
	s.fragments.reset()
	signal(s.writeNeeded)
	for _, w := range s.watchers {
		w.hashes, w.overflow = nil, true
		w.wake()
	}
}

// scanBatch is how many nodes a scan visits each time that it holds the lock.
const scanBatch = 512

// scan calls visit for each node while holding lock. After each batch, it releases the lock and calls afterBatch, which
// may be nil. The scan ends if afterBatch returns false. Nodes that are added meanwhile may be missed.
func (s *Store) scan(lock sync.Locker, visit func(id nodeID, n *node), afterBatch func() bool) {
	for id, done := nodeID(1), false; !done; {
		lock.Lock()
		for end := min(id+scanBatch, s.index.limit); id < end; id++ {
			if n := s.index.at(id); n.hashLen != 0 {
				visit(id, n)
			}
		}
		done = id >= s.index.limit
		lock.Unlock()
		if afterBatch != nil && !afterBatch() {
			return
		}
	}
}
