package prefixstore

import (
	"bytes"
	"cmp"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// DefaultBudget is the default of Options.Budget, in bytes. It holds about 20 million chunks of 256 tokens.
const DefaultBudget = 16 << 30

// HashFunc computes the hash of a chunk from its parent's hash and its token IDs, and appends the result to dst. parent
// is empty for the first chunk of a prompt.
type HashFunc = func(dst, parent []byte, tokens []uint32) []byte

// Options configure a Store. The zero value keeps all token IDs in memory.
type Options struct {
	// Path is the file for the token IDs, or "" to keep them in memory. The file is created when the first segment is
	// full, so the directory need not exist or be locked before content arrives.
	Path string
	// Durable keeps the file across restarts, so that snapshots can refer to it. The store then writes only between
	// Store.Recover and Store.Release. Otherwise, it replaces any existing file, and Close removes the file.
	Durable bool
	// Budget limits the total size of the segments, in bytes. The store rejects chunks that would exceed the limit.
	// Slots that only snapshots refer to do not count. 0 selects DefaultBudget, and the minimum is two segments.
	Budget int64
	// Memory limits the token IDs in memory, in bytes. A sixteenth of Memory caches recently written segments. Three
	// quarters, but at least 16 MiB, hold the segments that wait for the disk. The fragment index may use another
	// Memory bytes.
	//
	// In a store with a file, 0 disables the cache and the fragment index. A store without a file keeps all segments in
	// memory, and 0 means that the fragment index has no limit.
	Memory int64
	// Discard makes the store drop all content. Import still validates its input. A snapshot of a state with such
	// a store has no token IDs.
	Discard bool
	// Hash is the chunk hash function, with which the store verifies parents. It may be nil. See Store.SetHash.
	Hash HashFunc
	// FreeSpace returns the free bytes of a directory's file system. nil selects diskspace.Free. Tests replace it.
	FreeSpace func(dir string) (int64, error)
}

// Chunk is the content of a chunk.
type Chunk struct {
	// Hash identifies the chunk. It has 1 to 255 bytes.
	Hash []byte
	// Offset is the position of the chunk's first token in the prompt, or -1 if the position is unknown.
	Offset int64
	// Packed holds the token IDs in the encoding of blend.Pack.
	Packed []byte
	// Width is the number of bytes per token in Packed, from 1 to 4.
	Width int
	// Parent is the hash of the preceding chunk, or empty for the first chunk of a prompt. It is valid only if
	// ParentKnown is true.
	Parent []byte
	// ParentKnown is true if Parent has been verified. The store does not verify Parent again.
	ParentKnown bool
}

// appendTokens decodes the chunk's token IDs and appends them to dst.
func (c *Chunk) appendTokens(dst []uint32) []uint32 { return unpack(dst, c.Packed, c.Width) }

// hasOffset reports whether the chunk's offset is known and in range.
func (c *Chunk) hasOffset() bool { return c.Offset >= 0 && c.Offset <= maxOffset }

// unpack decodes packed token IDs of width bytes each and appends them to dst.
func unpack(dst []uint32, packed []byte, width int) []uint32 {
	return (&blend.Chunk{Tokens: packed, Width: width}).Append(dst)
}

// valid reports whether the chunk can be stored: the hash is not empty, both hashes have at most 255 bytes, and Packed
// is a whole, positive number of tokens that fits into one segment.
func (c *Chunk) valid() bool {
	return len(c.Hash) > 0 && len(c.Hash) <= math.MaxUint8 && len(c.Parent) <= math.MaxUint8 &&
		c.Width >= 1 && c.Width <= 4 && len(c.Packed) > 0 && len(c.Packed) <= segmentSize && len(c.Packed)%c.Width == 0
}

// Info describes a stored chunk.
type Info struct {
	// Offset is the position of the chunk's first token in the prompt, or -1 if the position is unknown.
	Offset int64
	// NumTokens is the number of tokens in the chunk.
	NumTokens int
	// ParentKnown is false if the chunk is an orphan.
	ParentKnown bool
	// Parent is the hash of the preceding chunk. It is empty for the first chunk of a prompt and for an orphan.
	Parent []byte
}

// Store holds the token IDs, offsets and parents of chunks, keyed by chunk hash.
//
// Concurrency: all exported methods may be called from any goroutine.
type Store struct {
	// opts holds the options with the default budget applied. It does not change after New.
	opts Options
	// hash is the chunk hash function, or nil if none has been set.
	hash atomic.Pointer[HashFunc]

	// mu guards the fields from segments to importedBytes, including all nodes of the index.
	mu sync.RWMutex
	// segments holds the token IDs.
	segments
	// file holds the written segments.
	file tokenFile
	// checkpoints lists the snapshots that refer to the file.
	checkpoints []*checkpoint
	// erasures is the number of completed calls to Erase and Scrub.
	erasures uint64
	// index holds the nodes of the prefix tree and finds them by chunk hash.
	index index
	// numChunks is the number of nodes that have token IDs.
	numChunks int
	// linkClock is a logical clock that advances by one each time the parent of a chunk becomes known. The new value is
	// saved in node.linkedAt, so the clock orders chunks by the time at which they were linked.
	linkClock uint64
	// orphans maps each orphan to the progress of the search for its parent.
	orphans map[nodeID]orphan
	// rejectedEnds holds the end offsets of recently rejected chunks.
	rejectedEnds rejectedEnds
	// lastChanged is the node that put most recently added or changed, or 0. Chunks usually arrive in prompt order, so
	// this node is the likely parent of the next chunk.
	lastChanged nodeID
	// currentCycle is the number of the most recently started collection cycle.
	currentCycle uint32
	// lastMarkedCycle is the number of the last collection cycle that finished marking the chunks in use.
	lastMarkedCycle uint32
	// watchers lists the open Watchers, which are notified of changed chunks.
	watchers []*Watcher
	// fragments is the in-memory index that CacheBlend searches.
	fragments fragments
	// counters holds the cumulative statistics and the most recent failure.
	counters counters
	// lastImportAt is the time of the last call to Import, or zero after ImportDone. Garbage collection is paused for
	// importGrace after this time.
	lastImportAt time.Time
	// importedBytes is the size of the records that Import has read since the last checkpoint or snapshot hint.
	importedBytes int64

	// maintenance holds the state of Serve, CollectIfUnattended and RecentCoverage. It has its own mutex.
	maintenance maintenance
	// readers pools the *reader values of AppendPacked.
	readers sync.Pool
	// learner holds the prompts that requests have offered.
	learner learner
	// collecting has capacity 1, and serializes collection cycles and erasures. It is acquired before rebuildMu and mu.
	collecting chan struct{}
	// checkCursor is the last node that checkFile has visited. collecting guards it.
	checkCursor nodeID
	// fileSemaphore has capacity 1, and is held while the file is opened, written or truncated. It is acquired after
	// collecting and before mu.
	fileSemaphore chan struct{}
	// syncMu serializes syncs, because the kernel reports a failure to only one of them. It is acquired before mu.
	syncMu sync.Mutex
	// openFile is os.OpenFile. Tests replace it to inject faults.
	openFile func(path string, flag int) (fileHandle, error)
	// rebuildMu serializes calls to refreshFragments. It is acquired before mu.
	rebuildMu sync.Mutex
	// searchSemaphore has capacity 1 and serializes calls to ResolveOrphans. It is a channel instead of a mutex so that
	// a caller can stop waiting when its context ends.
	searchSemaphore chan struct{}
	// exhaustedVersion is the version of the store at which a complete search last found no parent. It is guarded by
	// searchSemaphore.
	exhaustedVersion searchVersion

	// rebuildNeeded wakes fragmentLoop when IndexFragments requests a rebuild in the background.
	rebuildNeeded chan struct{}
	// writeNeeded wakes the writer goroutine, writeSegments, when the backlog has grown or the file may shrink.
	writeNeeded chan struct{}
	// writeDone is signaled after each attempt to write a segment. It wakes a caller of awaitBacklog.
	writeDone chan struct{}
	// closing is closed by Close to stop the writer goroutine.
	closing chan struct{}
	// writerDone is closed when the writer goroutine has exited.
	writerDone chan struct{}
}

// New returns an empty store. If o.Path is set, New starts a goroutine that writes the file, and the caller must call
// Close.
func New(o Options) *Store {
	o.Budget = max(cmp.Or(o.Budget, DefaultBudget), 2*segmentSize)
	s := &Store{
		opts:            o,
		index:           newIndex(),
		orphans:         map[nodeID]orphan{},
		learner:         learner{offers: make(chan *offer, maxOffers)},
		collecting:      make(chan struct{}, 1),
		searchSemaphore: make(chan struct{}, 1),
		fileSemaphore:   make(chan struct{}, 1),
		readers:         sync.Pool{New: func() any { return new(reader) }},
		openFile:        openOSFile,
		file:            tokenFile{writable: !o.Durable},
		rebuildNeeded:   make(chan struct{}, 1),
		writeNeeded:     make(chan struct{}, 1),
		writeDone:       make(chan struct{}, 1),
		closing:         make(chan struct{}),
		writerDone:      make(chan struct{}),
	}
	if o.Hash != nil {
		s.SetHash(o.Hash)
	}
	if o.Path != "" {
		go s.writeSegments() // Close ends it.
	}
	return s
}

// SetHash sets the chunk hash function. Without a hash function, the store cannot verify parents: it knows only the
// parents that Put and Import receive, and Learn, Fetch and ResolveOrphans add nothing.
func (s *Store) SetHash(h HashFunc) { s.hash.Store(&h) }

// verifier checks a possible parent of a chunk by recomputing the chunk's hash. It is not safe for concurrent use.
type verifier struct {
	// hash is the store's hash function, or nil if the store has none.
	hash HashFunc
	// tokens holds the token IDs of the chunk to check. The caller sets tokens before calling isChildOf.
	tokens []uint32
	// sum is a reusable buffer for the computed hash.
	sum []byte
}

// newVerifier returns a verifier that uses the store's current hash function.
func (s *Store) newVerifier() verifier {
	if h := s.hash.Load(); h != nil {
		return verifier{hash: *h}
	}
	return verifier{}
}

// isChildOf reports whether the chunk with the given hash and the token IDs in v.tokens is a child of parent. An empty
// parent tests whether the chunk is the first of a prompt. Without a hash function, the result is false.
func (v *verifier) isChildOf(hash, parent []byte) bool {
	if v.hash == nil || len(parent) != 0 && len(parent) != len(hash) {
		return false
	}
	v.sum = v.hash(v.sum[:0], parent, v.tokens)
	return bytes.Equal(v.sum, hash)
}

// Reset removes all chunks and reports an overflow to every Watcher. The chunks count as collected.
func (s *Store) Reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.watchers) == 0 {
		s.counters.collected += uint64(s.numChunks)
		s.index = newIndex()
	}
	for id := nodeID(1); id < s.index.idLimit(); id++ { // The handles of watchers must stay valid.
		if s.index.nodes.Listed(id) {
			s.forget(id, s.index.at(id))
		}
	}
	s.segments = segments{}
	for i := range s.file.slots {
		s.file.slots[i].segment = nil
	}
	s.importedBytes = 0
	s.numChunks = 0
	s.lastChanged = 0
	s.orphans = map[nodeID]orphan{}
	s.fragments.reset()
	signal(s.writeNeeded)
	s.notifyAll()
}

// scanBatch is how many nodes a scan visits each time that it holds the lock.
const scanBatch = 512

// scan calls visit for each node, including placeholders, while holding lock. lock is &s.mu, or s.mu.RLocker() if visit
// only reads. After each batch of scanBatch node IDs, scan releases the lock and calls afterBatch, which may be nil.
// The scan ends if afterBatch returns false. Nodes that are added during the scan may be missed.
func (s *Store) scan(lock sync.Locker, visit func(id nodeID, n *node), afterBatch func() bool) {
	id := nodeID(1)
	visitBatch := func() (done bool) {
		lock.Lock()
		defer lock.Unlock()
		for end := min(id+scanBatch, s.index.idLimit()); id < end; id++ {
			if s.index.nodes.Listed(id) {
				visit(id, s.index.at(id))
			}
		}
		return id >= s.index.idLimit()
	}
	for done := false; !done; {
		done = visitBatch()
		if afterBatch != nil && !afterBatch() {
			return
		}
	}
}
