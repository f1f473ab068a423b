package prefixstore

import (
	"cmp"
	"hash/crc32"
	"io"
	"slices"
	"time"
)

// Token IDs are appended to the active segment in memory. A background goroutine writes each full segment to a slot of
// the file (file.go), so applying an entry does no disk I/O.

const (
	// segmentSize is the capacity of a segment and the size of a slot in the file, in bytes.
	segmentSize = 1 << 20
	// minBacklogBytes is the minimum capacity of the backlog, regardless of Options.Memory.
	minBacklogBytes = 16 * segmentSize
	// maxOwedBacklog is the number of segments by which the backlog may exceed its limit while a full disk keeps the
	// store from regaining content that it held before. See tokenFile.owedSlots.
	maxOwedBacklog = 512
	// noSlot is the slot of a segment that has not been written.
	noSlot = -1
)

// castagnoli is the CRC-32C table for the checksums of token IDs.
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// location is the position and checksum of a chunk's token IDs.
type location struct {
	// segment is the ID of the segment that holds the token IDs.
	segment uint32
	// position is the byte offset of the token IDs within the segment.
	position uint32
	// size is the length of the packed token IDs in bytes.
	size uint32
	// checksum is the CRC-32C of the packed token IDs.
	checksum uint32
}

// compare orders two locations by segment and position, and returns -1, 0 or +1 like cmp.Compare.
func (at location) compare(other location) int {
	return cmp.Or(cmp.Compare(at.segment, other.segment), cmp.Compare(at.position, other.position))
}

// matchesChecksum reports whether packed has the checksum that was recorded for the location.
func (at location) matchesChecksum(packed []byte) bool {
	return crc32.Checksum(packed, castagnoli) == at.checksum
}

// segment is an append-only buffer for the packed token IDs of many chunks, of at most segmentSize bytes.
type segment struct {
	// id is the segment's index in segments.byID.
	id uint32
	// slot is the segment's position in the file in units of segmentSize, or noSlot.
	slot int
	// data is the content of the segment, or nil if the segment is only on disk. Existing bytes never change, so they
	// can be read without holding Store.mu.
	data []byte
	// liveBytes is the number of bytes that nodes still refer to. A full segment is freed when liveBytes reaches 0.
	liveBytes int
}

// segments holds the allocated segments and the write queue. Store.mu guards all fields.
type segments struct {
	// byID holds the segments, with nil for an ID in freeIDs.
	byID    []*segment
	freeIDs []uint32
	// numSegments is the number of allocated segments.
	numSegments int
	// active is the segment to which new token IDs are appended, or nil before the first chunk is stored.
	active *segment
	// backlog holds the full segments that are not written yet, oldest first.
	backlog []*segment
	// cached holds the written segments whose data is still in memory, oldest first.
	cached []*segment
	// liveBytes is the sum of segment.liveBytes over all segments.
	liveBytes int64

	// writeErr is the error of the last write. It is nil after a successful write and once the backlog is empty.
	writeErr error
	// longestExpiredWait is the longest timeout that has expired in awaitBacklog since the backlog was last at most
	// half full. Callers with the same or a shorter timeout do not wait, so a slow disk does not delay every chunk.
	longestExpiredWait time.Duration
}

// needsSegment reports whether size bytes do not fit into the active segment.
func (g *segments) needsSegment(size int) bool {
	return g.active == nil || len(g.active.data)+size > segmentSize
}

// newSegment allocates an empty segment.
func (g *segments) newSegment() *segment {
	added := &segment{id: uint32(len(g.byID)), slot: noSlot}
	if last := len(g.freeIDs) - 1; last >= 0 {
		added.id = g.freeIDs[last]
		g.freeIDs = g.freeIDs[:last]
		g.byID[added.id] = added
	} else {
		g.byID = append(g.byID, added)
	}
	g.numSegments++
	return added
}

// isAllocated reports whether a segment has not been freed.
func (g *segments) isAllocated(seg *segment) bool {
	return int(seg.id) < len(g.byID) && g.byID[seg.id] == seg
}

// appendTokens copies packed token IDs to the active segment and returns their location. It starts a new segment if
// they do not fit. The caller holds Store.mu for writing, and is responsible for the budget and the backlog limit.
func (s *Store) appendTokens(packed []byte) location {
	if s.needsSegment(len(packed)) {
		s.startSegment()
	}
	active := s.active
	at := location{segment: active.id, position: uint32(len(active.data)), size: uint32(len(packed)),
		checksum: crc32.Checksum(packed, castagnoli)}
	active.data = append(active.data, packed...)
	active.liveBytes += len(packed)
	s.liveBytes += int64(len(packed))
	return at
}

// startSegment allocates a new active segment. The previous one is freed if it has no live bytes, and is otherwise
// added to the backlog if the store has a file. The caller holds Store.mu for writing.
func (s *Store) startSegment() {
	full := s.active
	s.active = s.newSegment()
	if full == nil {
		return // The first segment grows on demand, which keeps a small store small.
	}
	s.active.data = make([]byte, 0, segmentSize)
	if full.liveBytes == 0 {
		s.freeSegment(full)
	} else if s.opts.Path != "" {
		s.backlog = append(s.backlog, full)
		signal(s.writeNeeded)
	}
}

// releaseTokens marks the token IDs at a location as unused. It frees their segment if the segment has no live bytes
// left and is not the active segment. The caller holds Store.mu for writing.
func (s *Store) releaseTokens(at location) {
	segment := s.byID[at.segment]
	segment.liveBytes -= int(at.size)
	s.liveBytes -= int64(at.size)
	if segment.liveBytes == 0 && segment != s.active {
		s.freeSegment(segment)
	}
}

// freeSegment removes a segment without live bytes. Its slot can be reused once no snapshot refers to it. The caller
// holds Store.mu for writing.
func (s *Store) freeSegment(free *segment) {
	isFree := func(other *segment) bool { return other == free }
	s.backlog = slices.DeleteFunc(s.backlog, isFree)
	s.cached = slices.DeleteFunc(s.cached, isFree)
	s.byID[free.id] = nil
	s.freeIDs = append(s.freeIDs, free.id)
	s.numSegments--
	if free.slot != noSlot {
		s.file.slots[free.slot].segment = nil
		signal(s.writeNeeded) // The file may shrink.
	}
}

// backlogLimit returns the number of segments that may wait for the disk. The caller holds Store.mu.
func (s *Store) backlogLimit() int {
	limit := int(max(s.opts.Memory/4*3, minBacklogBytes) / segmentSize)
	if s.writeErr != nil {
		limit += min(max(s.file.owedSlots-len(s.file.slots), 0), maxOwedBacklog)
	}
	return limit
}

// backlogFull reports whether the backlog has reached backlogLimit. The caller holds Store.mu.
func (s *Store) backlogFull() bool { return len(s.backlog) >= s.backlogLimit() }

// awaitBacklog waits until the backlog has room or the timeout expires. After a timeout, only a caller with a longer
// timeout waits again before the backlog has drained to half. No caller waits while writes fail. The caller holds mu,
// which is released while waiting.
func (s *Store) awaitBacklog(timeout time.Duration) {
	mustWait := func() bool { return s.backlogFull() && s.longestExpiredWait < timeout && s.writeErr == nil }
	if !mustWait() {
		return
	}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	for mustWait() {
		timedOut := false
		s.mu.Unlock()
		select {
		case <-s.writeDone:
		case <-timer.C:
			timedOut = true
		}
		s.mu.Lock()
		if timedOut && mustWait() {
			s.longestExpiredWait = timeout
		}
		if timedOut {
			return
		}
	}
}

// tokenRef locates packed token IDs, so that they can be read without holding mu.
type tokenRef struct {
	// location is the position and checksum of the token IDs when the reference was created.
	location
	// width is the number of bytes per token.
	width int
	// memory holds the token IDs if their segment was in memory, and is nil otherwise.
	memory []byte
	// file has the token IDs at fileOffset if memory is nil.
	file       io.ReaderAt
	fileOffset int64
}

// refOf returns a reference to the token IDs of a node, which must not be a placeholder. The caller holds Store.mu.
func (s *Store) refOf(n *node) tokenRef {
	ref := tokenRef{location: n.location, width: int(n.width)}
	seg := s.byID[n.segment]
	if seg.data != nil {
		ref.memory = seg.data[n.position : n.position+n.size]
	} else {
		ref.file = s.file.handle
		ref.fileOffset = slotOffset(seg.slot) + int64(n.position)
	}
	return ref
}

// read appends the packed token IDs to dst. It returns false if the read fails or the checksum does not match, which
// means that the file is damaged or that the slot was reused after the reference was created.
func (r *tokenRef) read(dst []byte) ([]byte, bool) {
	if r.memory != nil {
		return append(dst, r.memory...), true
	}
	start := len(dst)
	dst = slices.Grow(dst, int(r.size))[:start+int(r.size)]
	_, err := r.file.ReadAt(dst[start:], r.fileOffset)
	if err != nil || !r.matchesChecksum(dst[start:]) {
		return dst[:start], false
	}
	return dst, true
}

// signal wakes the receiver of a channel with capacity 1, without blocking.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
