package prefixstore

import (
	"iter"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// Snapshots and responses to peers carry chunks as a series of records. fsm/FORMATS.md specifies the encoding.

const (
	// recordsPerBlock is the size at which a series of records is cut, in bytes.
	recordsPerBlock = 256 << 10
	// importTimeout is how long loading a snapshot waits, once, for a disk that has fallen behind.
	importTimeout = 10 * time.Second
	// flagParentKnown is added to the token width in a record.
	flagParentKnown = 0x80
	// recordOverhead is the size of a record without its token IDs, for hashes of 32 bytes.
	recordOverhead = 72
	// exportReserve is the free space that an export leaves to the log. A replica stops below 128 MiB.
	exportReserve = 192 << 20
	// exportCheckInterval is the number of exported bytes after which an export checks the free space again.
	exportCheckInterval = 4 * recordsPerBlock
)

func appendBytes(dst, b []byte) []byte { return append(codec.AppendUint(dst, uint64(len(b))), b...) }

func appendRecord(dst []byte, c *Chunk) []byte {
	flags := byte(c.Width)
	if c.ParentKnown {
		flags |= flagParentKnown
	}
	dst = appendBytes(append(dst, flags), c.Hash)
	dst = appendBytes(dst, c.Parent)
	dst = codec.AppendInt(dst, c.Offset)
	return appendBytes(dst, c.Packed)
}

// readRecords calls use for each record. The chunk shares the memory of records.
func readRecords(records []byte, use func(*Chunk)) error {
	r := codec.Reader{Data: records}
	var c Chunk
	for r.Err == nil && r.Left() > 0 {
		flags := r.Byte()
		c = Chunk{Width: int(flags &^ flagParentKnown), ParentKnown: flags&flagParentKnown != 0}
		c.Hash = r.Bytes(r.Count("bytes of a hash", 1))
		c.Parent = r.Bytes(r.Count("bytes of a parent", 1))
		c.Offset = r.Int()
		c.Packed = r.Bytes(r.Count("bytes of token IDs", 1))
		if r.Err == nil && (!c.valid() || c.Offset < -1 || c.Offset > math.MaxInt64-segmentSize) {
			continue // Content is not state, so an unusable record must not make a snapshot unreadable.
		}
		if r.Err == nil {
			use(&c)
		}
	}
	return r.Err
}

// appendStored appends the record of a stored chunk, if there is one. scratch is reused between calls.
func (s *Store) appendStored(dst, hash []byte, scratch *[]byte) []byte {
	info, ok := s.Lookup(hash)
	if !ok {
		return dst
	}
	c := Chunk{Hash: hash, Offset: info.Offset, Parent: info.Parent, ParentKnown: info.ParentKnown}
	if c.Packed, c.Width, ok = s.AppendPacked((*scratch)[:0], hash); !ok {
		return dst
	}
	*scratch = c.Packed
	return appendRecord(dst, &c)
}

// Export yields all chunks for a snapshot, in blocks of records. A block is valid until the next one.
//
// Export yields nothing if the disk has no room for the records, and ends early if the disk fills up meanwhile. A
// snapshot with partial content is valid, whereas a failed snapshot keeps the log from being truncated. The store then
// reports DiskFull until an export is complete.
func (s *Store) Export() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		fits := func(size int64) bool { return s.opts.Path == "" || s.hasDiskSpace(size+exportReserve) }
		stats := s.Stats()
		size := stats.LiveBytes + int64(stats.Chunks)*recordOverhead
		if size > segmentSize && !fits(size) {
			s.setExportIncomplete(true)
			return
		}
		e := exporter{store: s}
		proceed, uncheckedBytes := true, 0
		yieldBlock := func() {
			if uncheckedBytes += len(e.block); uncheckedBytes > exportCheckInterval {
				uncheckedBytes = 0
				if proceed = fits(int64(len(e.block))); !proceed {
					s.setExportIncomplete(true)
					return
				}
			}
			proceed = yield(e.block)
			e.block = e.block[:0]
		}
		s.scan(s.mu.RLocker(), e.add, func() bool {
			if e.flush(); len(e.block) >= recordsPerBlock {
				yieldBlock()
			}
			return proceed
		})
		if proceed && len(e.block) > 0 {
			yieldBlock()
		}
		if proceed {
			s.setExportIncomplete(false)
		}
	}
}

func (s *Store) setExportIncomplete(incomplete bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.exportIncomplete = incomplete
}

// exporter encodes batches of nodes. Chunks that were stored together are adjacent in the file, and take one read.
type exporter struct {
	store  *Store
	batch  []exported
	hashes []byte // memory for the hashes in batch
	read   []byte
	block  []byte
}

type exported struct {
	Chunk // without Packed
	ref   tokenRef
}

// add adds a node to the batch. The caller holds the store's lock.
func (e *exporter) add(id nodeID, n *node) {
	if !n.hasTokens() {
		return
	}
	copyHash := func(id nodeID) []byte {
		start := len(e.hashes)
		e.hashes = append(e.hashes, e.store.index.borrowHash(id)...)
		return e.hashes[start:]
	}
	c := Chunk{Hash: copyHash(id), Offset: n.offset, Width: int(n.width), ParentKnown: n.parentKnown()}
	if n.parent != 0 {
		c.Parent = copyHash(n.parent)
	}
	e.batch = append(e.batch, exported{c, e.store.refOf(n)})
}

// flush appends the records of the batch to the block.
func (e *exporter) flush() {
	slices.SortFunc(e.batch, func(a, b exported) int { return a.ref.compare(b.ref.location) })
	for rest := e.batch; len(rest) > 0; {
		first := &rest[0].ref
		n, size := 1, first.size
		for n < len(rest) && rest[n].ref.slot == first.slot && rest[n].ref.position == first.position+size {
			size += rest[n].ref.size
			n++
		}
		var data []byte
		if first.memory != nil {
			data = first.memory[:size] // The segment continues after the first chunk.
		} else {
			e.read = slices.Grow(e.read[:0], int(size))[:size]
			_, _ = first.file.ReadAt(e.read, first.fileOffset()) // The checksums detect a failure.
			data = e.read
		}
		for _, c := range rest[:n] {
			c.Packed, data = data[:c.ref.size], data[c.ref.size:]
			if c.ref.matches(c.Packed) {
				e.block = appendRecord(e.block, &c.Chunk)
			} else { // The chunk has moved, or is damaged.
				e.block = e.store.appendStored(e.block, c.Hash, new([]byte))
			}
		}
		rest = rest[n:]
	}
	e.batch, e.hashes = e.batch[:0], e.hashes[:0]
}

// All returns the token IDs of all chunks. It reads the whole store into memory.
func (s *Store) All() (all []blend.Chunk) {
	s.eachHash((*node).hasTokens, func(hash []byte) bool {
		info, _ := s.Lookup(hash)
		if packed, width, ok := s.AppendPacked(nil, hash); ok {
			all = append(all, blend.Chunk{Hash: string(hash), Offset: info.Offset, Tokens: packed, Width: width})
		}
		return true
	})
	return all
}

// Version changes whenever the result of All does.
func (s *Store) Version() uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.links + s.counters.orphansAdded + s.counters.collected + s.counters.damaged
}

// eachHash calls use, without holding the lock, for the hash of each node that matches. It ends if use returns false.
func (s *Store) eachHash(matches func(*node) bool, use func(hash []byte) bool) {
	var batch [][]byte
	s.scan(s.mu.RLocker(), func(id nodeID, n *node) {
		if matches(n) {
			batch = append(batch, s.index.hash(id))
		}
	}, func() bool {
		for _, hash := range batch {
			if !use(hash) {
				return false
			}
		}
		batch = batch[:0]
		return true
	})
}

// Import adds a block of a snapshot. Garbage collection pauses until ImportDone is called, or for importGrace.
func (s *Store) Import(records []byte) error {
	s.mu.Lock()
	s.importing = time.Now()
	s.mu.Unlock()
	return readRecords(records, func(c *Chunk) { s.put(c, false, importTimeout) })
}

// ImportDone resumes garbage collection after a snapshot has been installed.
func (s *Store) ImportDone() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.importing = time.Time{}
}
