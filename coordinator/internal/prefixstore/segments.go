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
	segmentSize = 1 << 20
	// minBacklog is the smallest limit for full segments that are not written yet.
	minBacklog = 16 * segmentSize
	// diskReserve is the free space that the store leaves to the log and the rest of a snapshot.
	diskReserve = 256 << 20
	// retryWrite is the delay after a failed write.
	retryWrite = time.Second
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// errLowDisk means that the store stopped growing to leave room for the log and the next snapshot.
var errLowDisk = errors.New("the remaining disk space is reserved for the log and snapshots")

// location is the position and checksum of a chunk's token IDs.
type location struct {
	slot, position, size, checksum uint32
}

func (at location) fileOffset() int64 { return int64(at.slot)*segmentSize + int64(at.position) }

func (at location) compare(other location) int {
	return cmp.Compare(at.fileOffset(), other.fileOffset())
}

func (at location) matches(packed []byte) bool {
	return crc32.Checksum(packed, castagnoli) == at.checksum
}

type segment struct {
	slot      uint32
	data      []byte // nil if the segment is only on disk; existing bytes never change
	liveBytes int
}

// segments is guarded by Store.mu.
type segments struct {
	slots     []*segment // nil for a free slot; the last one is in use
	firstFree int        // no smaller slot is free
	inUse     int
	active    *segment
	backlog   []*segment // full and not written yet, oldest first
	cached    []*segment // written and still in memory, oldest first
	liveBytes int64

	file     *os.File // nil until the first segment is written
	writeErr error    // of the last write
	// stalledFor is the longest timeout that has expired since the backlog was last at most half full.
	stalledFor time.Duration
}

// needsSegment reports whether size bytes do not fit into the active segment.
func (g *segments) needsSegment(size int) bool {
	return g.active == nil || len(g.active.data)+size > segmentSize
}

// appendTokens stores packed token IDs. The caller holds mu, and has checked the limits.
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

func (s *Store) startSegment() {
	full, slot := s.active, s.lowestFreeSlot()
	if int(slot) == len(s.slots) {
		s.slots = append(s.slots, nil)
	}
	s.active = &segment{slot: slot}
	s.slots[slot] = s.active
	s.inUse++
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

// releaseTokens frees the space of a chunk's token IDs. The caller holds mu.
func (s *Store) releaseTokens(at location) {
	segment := s.slots[at.slot]
	segment.liveBytes -= int(at.size)
	s.liveBytes -= int64(at.size)
	if segment.liveBytes == 0 && segment != s.active {
		s.freeSegment(segment)
	}
}

func (s *Store) freeSegment(free *segment) {
	isFree := func(other *segment) bool { return other == free }
	s.backlog = slices.DeleteFunc(s.backlog, isFree)
	s.cached = slices.DeleteFunc(s.cached, isFree)
	s.inUse--
	s.freeSlot(free.slot)
}

func (s *Store) freeSlot(slot uint32) {
	s.slots[slot] = nil
	s.firstFree = min(s.firstFree, int(slot))
	for len(s.slots) > 0 && s.slots[len(s.slots)-1] == nil {
		s.slots = s.slots[:len(s.slots)-1]
	}
	signal(s.writeNeeded) // The file may shrink.
}

// backlogLimit returns the number of segments that may wait for the disk.
func (s *Store) backlogLimit() int { return int(max(s.opts.Memory/4*3, minBacklog) / segmentSize) }

func (s *Store) backlogFull() bool { return len(s.backlog) >= s.backlogLimit() }

// awaitBacklog waits until the backlog has room or the timeout expires. After a timeout, only a caller with a longer
// timeout waits again before the backlog has drained to half. No caller waits while writes fail. The caller holds mu,
// which is released while waiting.
func (s *Store) awaitBacklog(timeout time.Duration) {
	mustWait := func() bool { return s.backlogFull() && s.stalledFor < timeout && s.writeErr == nil }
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
			s.stalledFor = timeout
		}
		if timedOut {
			return
		}
	}
}

// tokenRef locates packed token IDs, so that they can be read without holding mu.
type tokenRef struct {
	location
	width  int
	memory []byte
	file   *os.File
}

func (s *Store) refOf(n *node) tokenRef {
	ref := tokenRef{location: n.location, width: int(n.width), file: s.file}
	if data := s.slots[n.slot].data; data != nil {
		ref.memory = data[n.position : n.position+n.size]
	}
	return ref
}

// read appends the packed token IDs. It reports false if the file is damaged, or if the slot was reused meanwhile.
func (r *tokenRef) read(dst []byte) ([]byte, bool) {
	if r.memory != nil {
		return append(dst, r.memory...), true
	}
	start := len(dst)
	dst = slices.Grow(dst, int(r.size))[:start+int(r.size)]
	_, err := r.file.ReadAt(dst[start:], r.fileOffset())
	if err != nil || !r.matches(dst[start:]) {
		return dst[:start], false
	}
	return dst, true
}

// writeSegments writes the backlog until Close is called.
func (s *Store) writeSegments() {
	defer close(s.writerDone)
	var fileSize int64
	for {
		wake, retry := s.writeNeeded, (<-chan time.Time)(nil)
		if err := s.writeBacklog(&fileSize); err != nil {
			wake, retry = nil, time.After(retryWrite)
		}
		select {
		case <-s.closing:
			return
		case <-wake:
		case <-retry:
		}
	}
}

// writeBacklog writes segments until the backlog is empty, and then cuts free slots off the end of the file.
// It returns early when the store is closed.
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
			s.writeErr, s.stalledFor = nil, 0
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
	for id := nodeID(1); len(moved) > 0 && id < s.index.limit; id++ {
		if n := s.index.at(id); n.hasTokens() && !inFile(n.slot) {
			if to, ok := moved[n.slot]; ok {
				n.slot = to
			}
		}
	}
	return len(inside) > 0
}

// markWritten moves a segment from the backlog to the cache, unless it was freed during the write.
func (s *Store) markWritten(written *segment) {
	if len(s.backlog) == 0 || s.backlog[0] != written {
		return
	}
	s.backlog = slices.Delete(s.backlog, 0, 1)
	if len(s.backlog) <= s.backlogLimit()/2 {
		s.stalledFor = 0
	}
	s.cached = append(s.cached, written)
	// The cache is small, because the kernel's page cache serves the same reads without growing the heap.
	for int64(len(s.cached))*segmentSize > s.opts.Memory/16 {
		s.cached[0].data = nil
		s.cached = slices.Delete(s.cached, 0, 1)
	}
}

// hasDiskSpace reports whether the store's file system has at least size bytes free.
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

// createFile replaces the file of an earlier process.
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
