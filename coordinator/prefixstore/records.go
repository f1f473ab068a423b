package prefixstore

import (
	"encoding/binary"
	"iter"
	"math/bits"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// Snapshots and responses to peers carry chunks as a series of records. fsm/FORMATS.md specifies the encoding.

const (
	// recordBlockBytes is the size at which a snapshot block or a response to a peer is complete. Either may exceed
	// this size, because records are never split.
	recordBlockBytes = 256 << 10
	// importTimeout is the longest time that Import waits for room in a full backlog. See Store.awaitBacklog.
	importTimeout = 10 * time.Second
	// flagParentKnown is the bit in the first byte of a record that holds Chunk.ParentKnown. The other bits hold
	// Chunk.Width.
	flagParentKnown = 0x80
)

// appendBytes appends the length of b and then b to dst.
func appendBytes(dst, b []byte) []byte { return append(codec.AppendUint(dst, uint64(len(b))), b...) }

// appendRecord appends the record of a chunk to dst: the flags, hash, parent, offset and packed token IDs.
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

// recordSize returns the size of the record of a chunk with packedSize bytes of token IDs.
func recordSize(c *Chunk, packedSize int) int {
	var offset [binary.MaxVarintLen64]byte
	return 1 + sizeWithLength(len(c.Hash)) + sizeWithLength(len(c.Parent)) + binary.PutVarint(offset[:], c.Offset) +
		sizeWithLength(packedSize)
}

// sizeWithLength returns the number of bytes that appendBytes appends for size bytes. The length is a varint, with 7
// bits in each byte.
func sizeWithLength(size int) int { return (bits.Len(uint(size)|1)+6)/7 + size }

// readRecords decodes a series of records and calls use for each valid chunk. It skips invalid chunks, and returns an
// error if the encoding is malformed. The Chunk is reused between calls, and its slices point into records.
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
		if r.Err == nil && (!c.valid() || c.Offset < -1 || c.Offset > maxOffset) {
			continue // Content is derived data, so an invalid record must not make a snapshot unreadable.
		}
		if r.Err == nil {
			use(&c)
		}
	}
	return r.Err
}

// appendStored appends the record of the chunk with the given hash to dst. It returns dst unchanged if the store lacks
// the chunk's token IDs. *scratch is a read buffer that the caller can reuse between calls.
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

// Export yields all chunks for a self-contained snapshot, in blocks of records. A block is valid until the next one.
func (s *Store) Export() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		e := exporter{store: s}
		proceed := true
		refetch := func(c *exportedChunk) { e.block = s.appendStored(e.block, c.Hash, new([]byte)) }
		s.scan(s.mu.RLocker(), e.add, func() bool {
			e.flush(refetch)
			if len(e.block) >= recordBlockBytes {
				proceed = yield(e.block)
				e.block = e.block[:0]
			}
			return proceed
		})
		if proceed && len(e.block) > 0 {
			yield(e.block)
		}
	}
}

// exporter encodes batches of nodes as records. Chunks that were stored together are adjacent in the file,
// so the exporter reads them with one system call.
type exporter struct {
	// store is the store that is exported.
	store *Store
	// batch holds the chunks that add has collected since the last flush.
	batch []exportedChunk
	// hashes is the backing memory for the hashes and parent hashes in batch.
	hashes []byte
	// readBuffer is a reusable buffer for reads from the file.
	readBuffer []byte
	// block holds the encoded records that Export has not yielded yet.
	block []byte
}

// exportedChunk is a chunk in an exporter's batch, whose token IDs have not been read yet.
type exportedChunk struct {
	// Chunk holds all fields of the record except Packed.
	Chunk
	// ref locates the chunk's token IDs.
	ref tokenRef
}

// add appends node n, whose ID is id, to the batch, unless the node is a placeholder. The caller holds Store.mu.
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
	e.batch = append(e.batch, exportedChunk{c, e.store.refOf(n)})
}

// flush reads the token IDs of the batch in file order, appends the records to e.block, and empties the batch. For a
// chunk that has moved or is damaged, it calls unreadable instead. The caller must not hold Store.mu.
func (e *exporter) flush(unreadable func(*exportedChunk)) {
	slices.SortFunc(e.batch, func(a, b exportedChunk) int { return a.ref.compare(b.ref.location) })
	for rest := e.batch; len(rest) > 0; {
		// Take the next n chunks that are adjacent in one segment.
		first := &rest[0].ref
		n := 1
		size := first.size
		for n < len(rest) && rest[n].ref.segment == first.segment && rest[n].ref.position == first.position+size {
			size += rest[n].ref.size
			n++
		}
		var data []byte
		if first.memory != nil {
			data = first.memory[:size] // The segment continues after the first chunk.
		} else {
			e.readBuffer = slices.Grow(e.readBuffer[:0], int(size))[:size]
			_, _ = first.file.ReadAt(e.readBuffer, first.fileOffset) // The checksums detect a failure.
			data = e.readBuffer
		}
		for i := range rest[:n] {
			c := &rest[i]
			c.Packed = data[:c.ref.size]
			data = data[c.ref.size:]
			if c.ref.matchesChecksum(c.Packed) {
				e.block = appendRecord(e.block, &c.Chunk)
			} else {
				unreadable(c)
			}
		}
		rest = rest[n:]
	}
	e.batch = e.batch[:0]
	e.hashes = e.hashes[:0]
}

// eachHash calls use with a copy of the hash of each node for which matches returns true. matches runs with Store.mu
// held for reading, and use runs without the lock. The iteration ends if use returns false.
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

// Import stores the chunks in a block of records that Export has produced, and returns an error if the block is
// malformed. It may wait up to 10 seconds for a slow disk, and rejects chunks as Put does. Import pauses garbage
// collection until ImportDone is called, or for 2 minutes (importGrace).
func (s *Store) Import(records []byte) error {
	s.mu.Lock()
	s.lastImportAt = time.Now()
	s.importedBytes += int64(len(records))
	// The file may grow to hold the backlog and these records, with a margin for segments that are not full.
	s.file.owe(len(s.file.slots) + len(s.backlog) + 2*len(records)/segmentSize + 2)
	s.mu.Unlock()
	return readRecords(records, func(c *Chunk) { s.put(c, false, importTimeout) })
}

// ImportDone resumes garbage collection after a snapshot has been installed.
func (s *Store) ImportDone() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastImportAt = time.Time{}
}
