package prefixstore

import (
	"cmp"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// Token IDs are appended to the active segment in memory. A full segment is written to its slot of the file by a
// background goroutine, so applying an entry does no disk I/O. The file is never synced and never read after a restart.

const (
	// segmentSize is the capacity of a segment and the size of a slot in the file, in bytes.
	segmentSize = 1 << 20
	// minBacklogBytes is the minimum capacity of the backlog, regardless of Options.Memory.
	minBacklogBytes = 16 * segmentSize
	// diskReserve is the free disk space, in bytes, that the store leaves for the Raft log and snapshots, in addition
	// to twice the size of the live token IDs.
	diskReserve = 256 << 20
	// writeRetryDelay is the time between a failed write and the next attempt.
	writeRetryDelay = time.Second
)

// castagnoli is the CRC-32C table for the checksums of token IDs.
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// errLowDisk means that the store stopped growing to leave room for the log and the next snapshot.
var errLowDisk = errors.New("the remaining disk space is reserved for the log and snapshots")

// location is the position and checksum of a chunk's token IDs.
type location struct {
	// slot identifies the segment that holds the token IDs. It is an index into segments.slots.
	slot uint32
	// position is the byte offset of the token IDs within the segment.
	position uint32
	// size is the length of the packed token IDs in bytes.
	size uint32
	// checksum is the CRC-32C of the packed token IDs.
	checksum uint32
}

// fileOffset returns the byte offset of the token IDs in the file.
func (at location) fileOffset() int64 { return int64(at.slot)*segmentSize + int64(at.position) }

// compare orders two locations by file offset, and returns -1, 0 or +1 like cmp.Compare.
func (at location) compare(other location) int {
	return cmp.Compare(at.fileOffset(), other.fileOffset())
}

// matchesChecksum reports whether packed has the checksum that was recorded for the location.
func (at location) matchesChecksum(packed []byte) bool {
	return crc32.Checksum(packed, castagnoli) == at.checksum
}

// segment is an append-only buffer for the packed token IDs of many chunks, of at most segmentSize bytes.
type segment struct {
	// slot is the segment's position in the file, in units of segmentSize.
	slot uint32
	// data is the content of the segment, or nil if the segment is only on disk. Existing bytes never change, so they
	// can be read without holding Store.mu.
	data []byte
	// liveBytes is the number of bytes that nodes still refer to. A full segment is freed when liveBytes reaches 0.
	liveBytes int
}

// segments is the storage for token IDs: the allocated segments, the write queue and the file. Store.mu guards all
// fields.
type segments struct {
	// slots holds the segments by slot number, with nil for a free slot. The last element is never nil.
	slots []*segment
	// firstFree is the slot at which the search for a free slot starts. No lower slot is free.
	firstFree int
	// numSegments is the number of slots that hold a segment.
	numSegments int
	// active is the segment to which new token IDs are appended, or nil before the first chunk is stored.
	active *segment
	// backlog holds the full segments that are not written yet, in the order in which they will be written.
	backlog []*segment
	// cached holds the written segments whose data is still in memory, oldest first.
	cached []*segment
	// liveBytes is the sum of segment.liveBytes over all segments.
	liveBytes int64

	// file holds the written segments. It is nil until the first segment is written.
	file *os.File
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

// appendTokens copies packed token IDs to the active segment and returns their location. It starts a new segment if
// they do not fit. The caller holds Store.mu for writing, and is responsible for the budget and the backlog limit.
func (s *Store) appendTokens(packed []byte) location {
	if s.needsSegment(len(packed)) {
		s.startSegment()
	}
	active := s.active
	at := location{slot: active.slot, position: uint32(len(active.data)), size: uint32(len(packed)),
		checksum: crc32.Checksum(packed, castagnoli)}
	active.data = append(active.data, packed...)
	active.liveBytes += len(packed)
	s.liveBytes += int64(len(packed))
	return at
}

// lowestFreeSlot returns the first free slot, which is len(slots) if all slots are in use.
func (g *segments) lowestFreeSlot() uint32 {
	for g.firstFree < len(g.slots) && g.slots[g.firstFree] != nil {
		g.firstFree++
	}
	return uint32(g.firstFree)
}

// startSegment allocates a new active segment in the lowest free slot. The previous active segment is freed if it has
// no live bytes, and is otherwise added to the backlog if the store has a file. The caller holds Store.mu for writing.
func (s *Store) startSegment() {
	full, slot := s.active, s.lowestFreeSlot()
	if int(slot) == len(s.slots) {
		s.slots = append(s.slots, nil)
	}
	s.active = &segment{slot: slot}
	s.slots[slot] = s.active
	s.numSegments++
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
	segment := s.slots[at.slot]
	segment.liveBytes -= int(at.size)
	s.liveBytes -= int64(at.size)
	if segment.liveBytes == 0 && segment != s.active {
		s.freeSegment(segment)
	}
}

// freeSegment removes a segment without live bytes from the backlog and the cache, and frees its slot. The caller holds
// Store.mu for writing.
func (s *Store) freeSegment(free *segment) {
	isFree := func(other *segment) bool { return other == free }
	s.backlog = slices.DeleteFunc(s.backlog, isFree)
	s.cached = slices.DeleteFunc(s.cached, isFree)
	s.numSegments--
	s.freeSlot(free.slot)
}

// freeSlot makes a slot available for reuse, trims free slots from the end of s.slots, and wakes the writer goroutine
// so that it can truncate the file. The caller holds Store.mu for writing.
func (s *Store) freeSlot(slot uint32) {
	s.slots[slot] = nil
	s.firstFree = min(s.firstFree, int(slot))
	for len(s.slots) > 0 && s.slots[len(s.slots)-1] == nil {
		s.slots = s.slots[:len(s.slots)-1]
	}
	signal(s.writeNeeded) // The file may shrink.
}

// backlogLimit returns the number of segments that may wait for the disk.
func (s *Store) backlogLimit() int { return int(max(s.opts.Memory/4*3, minBacklogBytes) / segmentSize) }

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
	// file is the file from which to read the token IDs if memory is nil.
	file *os.File
}

// refOf returns a reference to the token IDs of a node, which must not be a placeholder. The caller holds Store.mu.
func (s *Store) refOf(n *node) tokenRef {
	ref := tokenRef{location: n.location, width: int(n.width), file: s.file}
	if data := s.slots[n.slot].data; data != nil {
		ref.memory = data[n.position : n.position+n.size]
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
	_, err := r.file.ReadAt(dst[start:], r.fileOffset())
	if err != nil || !r.matchesChecksum(dst[start:]) {
		return dst[:start], false
	}
	return dst, true
}

// writeSegments is the writer goroutine. It calls writeBacklog each time writeNeeded is signaled, retries after
// writeRetryDelay if a write fails, and exits when Close is called.
func (s *Store) writeSegments() {
	defer close(s.writerDone)
	var fileSize int64
	for {
		wake, retry := s.writeNeeded, (<-chan time.Time)(nil)
		if err := s.writeBacklog(&fileSize); err != nil {
			wake, retry = nil, time.After(writeRetryDelay)
		}
		select {
		case <-s.closing:
			return
		case <-wake:
		case <-retry:
		}
	}
}

// writeBacklog writes segments until the backlog is empty, and then truncates free slots from the end of the file. It
// creates the file on first use, and keeps *fileSize equal to the file's size in bytes. It stops at the first error,
// which it also saves in writeErr. The error is errLowDisk if growing the file would use the reserved disk space.
// writeBacklog returns nil early when the store is closed.
func (s *Store) writeBacklog(fileSize *int64) error {
	for {
		select {
		case <-s.closing:
			return nil
		default:
		}
		s.mu.Lock()
		file, liveBytes, needed := s.file, s.liveBytes, int64(len(s.slots))*segmentSize
		if len(s.backlog) == 0 {
			s.writeErr, s.longestExpiredWait = nil, 0
			s.mu.Unlock()
			if *fileSize > needed && file.Truncate(needed) == nil {
				*fileSize = needed
			}
			return nil
		}
		next := s.backlog[0]
		data := next.data
		s.mu.Unlock()

		offset := int64(next.slot) * segmentSize
		var err error
		if file == nil {
			file, err = createFile(s.opts.Path)
		}
		// The next snapshot and the log before it each need about as much space as the live token IDs.
		if err == nil && offset >= *fileSize && !s.hasDiskSpace(2*liveBytes+diskReserve) {
			err = errLowDisk
		}
		if err == nil {
			_, err = file.WriteAt(data, offset)
			*fileSize = max(*fileSize, offset+int64(len(data)))
		}

		s.mu.Lock()
		if errors.Is(err, errLowDisk) && s.prioritizeSlotsInFile(*fileSize) {
			s.mu.Unlock()
			continue
		}
		s.file, s.writeErr = file, err
		if err == nil {
			s.markWritten(next)
		}
		s.mu.Unlock()
		signal(s.writeDone)
		if err != nil {
			return err
		}
	}
}

// prioritizeSlotsInFile lets the backlog drain while the file cannot grow. It moves waiting segments from beyond the
// end of the file to free slots, and puts the segments inside the file first. It reports whether the first segment of
// the backlog is now inside the file. The caller holds mu.
func (s *Store) prioritizeSlotsInFile(fileSize int64) bool {
	inFile := func(slot uint32) bool { return int64(slot)*segmentSize < fileSize }
	var inside, beyond []*segment
	moved := map[uint32]uint32{}
	for _, waiting := range s.backlog {
		if from, to := waiting.slot, s.lowestFreeSlot(); !inFile(from) && inFile(to) {
			waiting.slot, s.slots[to], moved[from] = to, waiting, to
			s.freeSlot(from)
		}
		if inFile(waiting.slot) {
			inside = append(inside, waiting)
		} else {
			beyond = append(beyond, waiting)
		}
	}
	s.backlog = append(inside, beyond...)
	// All nodes change under one lock, because readers look up a node's segment by its slot.
	for id := nodeID(1); len(moved) > 0 && id < s.index.idLimit(); id++ {
		if n := s.index.at(id); n.hasTokens() && !inFile(n.slot) {
			if to, ok := moved[n.slot]; ok {
				n.slot = to
			}
		}
	}
	return len(inside) > 0
}

// markWritten moves a written segment from the head of the backlog to the cache, unless the segment was freed during
// the write. It evicts the oldest cached segments beyond a sixteenth of Options.Memory. The caller holds Store.mu for
// writing.
func (s *Store) markWritten(written *segment) {
	if len(s.backlog) == 0 || s.backlog[0] != written {
		return
	}
	s.backlog = slices.Delete(s.backlog, 0, 1)
	if len(s.backlog) <= s.backlogLimit()/2 {
		s.longestExpiredWait = 0
	}
	s.cached = append(s.cached, written)
	// The cache is small, because the kernel's page cache serves the same reads without growing the heap.
	for int64(len(s.cached))*segmentSize > s.opts.Memory/16 {
		s.cached[0].data = nil
		s.cached = slices.Delete(s.cached, 0, 1)
	}
}

// hasDiskSpace reports whether the store's file system has at least size bytes free. It also returns true if the free
// space cannot be determined.
func (s *Store) hasDiskSpace(size int64) bool {
	freeSpace := s.opts.FreeSpace
	if freeSpace == nil {
		freeSpace = diskspace.Free
	}
	free, err := freeSpace(filepath.Dir(s.opts.Path))
	return err != nil || free >= size
}

// RemoveStaleFile removes the file that a killed process has left behind, unless the store has replaced it already. The
// caller must own the data directory.
func (s *Store) RemoveStaleFile() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.opts.Path != "" && s.file == nil && len(s.backlog) == 0 {
		_ = os.Remove(s.opts.Path) // Usually there is none, and createFile tries again.
	}
}

// createFile creates an empty file at path for reading and writing. It first removes any file that an earlier process
// has left there.
func createFile(path string) (*os.File, error) {
	_ = os.Remove(path) // If that fails, so does OpenFile.
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil, fmt.Errorf("create the prefix store: %w", err)
	}
	return file, nil
}

// signal wakes the receiver of a channel with capacity 1, without blocking.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
