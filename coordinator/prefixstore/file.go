package prefixstore

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// The file is an array of slots without any metadata. A slot is written once for each segment, and is not written again
// while the segment has live bytes or a checkpoint refers to it. The file is synced only for a checkpoint: until then,
// the Raft log is the durable copy. After a restart, a slot that no checkpoint refers to is free.

const (
	// diskReserve is the free disk space, in bytes, that the store leaves for the Raft log and snapshots, in addition
	// to twice the size of the live token IDs.
	diskReserve = 256 << 20
	// owedReserve replaces that reserve while the file grows to tokenFile.owedSlots.
	owedReserve = diskspace.Reserve + 16<<20
	// owedPeriod is how long tokenFile.owedSlots applies. It covers the replay of the log.
	owedPeriod = 10 * time.Minute
	// writeRetryDelay is the time between a failed write and the next attempt.
	writeRetryDelay = time.Second
)

// errLowDisk means that the store stopped growing to leave room for the log and the next snapshot.
var errLowDisk = errors.New("the remaining disk space is reserved for the log and snapshots")

// fileHandle is the part of *os.File that the store uses.
type fileHandle interface {
	io.ReaderAt
	io.WriterAt
	io.Closer
	Stat() (fs.FileInfo, error)
	Truncate(size int64) error
	Sync() error
}

func openOSFile(path string, flag int) (fileHandle, error) {
	file, err := os.OpenFile(path, flag, 0o600)
	if err != nil {
		return nil, err
	}
	return file, nil
}

// slot is the state of one slot of the file.
type slot struct {
	// segment is the segment in the slot, or nil. A slot without a segment may still be pinned by a checkpoint.
	segment *segment
	// toWipe lists the dead bytes that Erase has found, and that Wipe has yet to overwrite.
	toWipe []span
}

// tokenFile is the state of the file. Store.mu guards all fields. Changing writable, handle or the length of slots also
// requires Store.fileSemaphore.
type tokenFile struct {
	// writable is false while another process may own the file.
	writable bool
	// handle is nil until the file exists.
	handle fileHandle
	// slots has an element for each slot that begins within the file.
	slots []slot
	// recoveredBytes is the size of the file that Recover found. Checkpoints that refer beyond it have lost content.
	recoveredBytes int64
	// owedSlots is the size to which the file may grow into the usual reserve, until owedUntil. The space is for token
	// IDs that were already stored, either here before a restart or in an imported snapshot. If the store rejected
	// them, the next snapshot would drop the last copy.
	owedSlots int
	owedUntil time.Time
	// syncErr is the error of a failed sync. It is permanent, because the kernel may have discarded the unwritten data
	// and would report the next sync as successful.
	syncErr error
}

func slotOffset(slot int) int64 { return int64(slot) * segmentSize }

// owe raises owedSlots to at least slots, and restarts owedPeriod.
func (f *tokenFile) owe(slots int) {
	f.owedSlots = max(f.owedSlots, slots)
	f.owedUntil = time.Now().Add(owedPeriod)
}

func (s *Store) lockFile()   { s.fileSemaphore <- struct{}{} }
func (s *Store) unlockFile() { <-s.fileSemaphore }

// IsDurable reports whether the store keeps its file across restarts, so that it can write checkpoints.
func (s *Store) IsDurable() bool { return s.opts.Durable && s.opts.Path != "" }

// Recover implements companion.Store. It opens the existing file, pins the slots that the snapshots refer to, and
// truncates the file after the last pinned slot. It does nothing unless the store is durable.
func (s *Store) Recover(snapshotsDir string) error {
	if !s.IsDurable() {
		return nil
	}
	s.lockFile()
	defer s.unlockFile()
	var size int64
	handle, err := s.openFile(s.opts.Path, os.O_RDWR)
	if err == nil {
		var info fs.FileInfo
		if info, err = handle.Stat(); err != nil {
			return errors.Join(err, handle.Close())
		}
		size = info.Size()
	} else if !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("open the prefix store: %w", err)
	}
	numSlots := int((size + segmentSize - 1) / segmentSize)
	checkpoints, err := findCheckpoints(snapshotsDir, numSlots)

	s.mu.Lock()
	s.file = tokenFile{writable: err == nil, handle: handle, slots: make([]slot, numSlots), recoveredBytes: size}
	s.file.owe(numSlots)
	s.checkpoints = checkpoints
	s.mu.Unlock()
	if err != nil {
		return err
	}
	signal(s.writeNeeded)
	_ = s.shrinkFile() // A file that is too large does no harm, and the writer goroutine tries again.
	return nil
}

// Release implements companion.Store. It waits for a running write. The store can still be read afterwards.
func (s *Store) Release() error {
	s.lockFile()
	defer s.unlockFile()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.file.writable = false
	return nil
}

// Close stops the writer goroutine and closes the file. It removes the file unless the store is durable. Close must be
// called at most once. It does nothing for a store without a file.
func (s *Store) Close() error {
	if s.opts.Path == "" {
		return nil
	}
	close(s.closing)
	<-s.writerDone
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writeErr = os.ErrClosed
	handle := s.file.handle
	if handle == nil {
		return nil
	}
	// Another process may own the directory by now, and may have created a new file.
	opened, _ := handle.Stat()
	named, err := os.Stat(s.opts.Path)
	if s.opts.Durable || err != nil || opened == nil || !os.SameFile(opened, named) {
		return handle.Close()
	}
	return errors.Join(os.Remove(s.opts.Path), handle.Close())
}

// writeSegments is the writer goroutine. It writes the backlog each time writeNeeded is signaled, retries after
// writeRetryDelay if a write fails, and exits when Close is called.
func (s *Store) writeSegments() {
	defer close(s.writerDone)
	for {
		wake := s.writeNeeded
		var retry <-chan time.Time
		wrote, err := s.writeNext()
		if err != nil {
			wake = nil
			retry = time.After(writeRetryDelay)
		} else if wrote {
			signal(s.writeNeeded)
		}
		select {
		case <-s.closing:
			return
		default:
		}
		select {
		case <-s.closing:
			return
		case <-wake:
		case <-retry:
		}
	}
}

// writeNext writes the first segment of the backlog to the lowest free slot, and saves the result in writeErr. If the
// backlog is empty, it shrinks the file instead.
func (s *Store) writeNext() (wrote bool, err error) {
	s.lockFile()
	defer s.unlockFile()
	s.mu.Lock()
	f := &s.file
	if !f.writable {
		s.mu.Unlock()
		return false, nil
	}
	if s.writeErr == nil && time.Now().After(f.owedUntil) {
		f.owedSlots = 0
	}
	if len(s.backlog) == 0 {
		s.writeErr = nil
		s.longestExpiredWait = 0
		s.mu.Unlock()
		_ = s.shrinkFile() // A file that is too large does no harm.
		return false, nil
	}
	next := s.backlog[0]
	target := 0
	for target < len(f.slots) && !s.isFree(target) {
		target++
	}
	data := next.data
	grows := target == len(f.slots)
	// A snapshot from the leader and the log before it each need about as much space as the live token IDs.
	reserve := 2*s.liveBytes + diskReserve
	if target < f.owedSlots {
		reserve = owedReserve
	}
	pinned := grows && s.isPinned(target)
	if pinned { // The file has lost its end. Checkpoints must not find other content there.
		f.slots = append(f.slots, slot{})
	}
	s.mu.Unlock()
	if pinned {
		return true, nil
	}

	if f.handle == nil {
		err = s.createFile()
	}
	if err == nil && grows && !s.hasDiskSpace(reserve) {
		err = errLowDisk
	}
	if err == nil {
		// The padding replaces the end of the slot's previous segment.
		_, err = f.handle.WriteAt(slices.Grow(data, segmentSize-len(data))[:segmentSize], slotOffset(target))
		if err != nil && grows {
			_ = f.handle.Truncate(slotOffset(target)) // Erase must know of every byte in the file.
		}
	}

	s.mu.Lock()
	s.writeErr = err
	if err == nil {
		if grows {
			f.slots = append(f.slots, slot{})
		}
		f.slots[target] = slot{}
		s.markWritten(next, target)
	}
	s.mu.Unlock()
	signal(s.writeDone)
	return err == nil, err
}

// isFree reports whether a slot of the file can be overwritten. The caller holds Store.mu for writing.
func (s *Store) isFree(slot int) bool { return s.file.slots[slot].segment == nil && !s.isPinned(slot) }

// shrinkFile truncates the free slots from the end of the file. The caller holds fileSemaphore.
func (s *Store) shrinkFile() error {
	s.mu.Lock()
	needed := len(s.file.slots)
	for needed > 0 && s.isFree(needed-1) {
		needed--
	}
	s.mu.Unlock()
	if needed == len(s.file.slots) || s.file.handle == nil {
		return nil
	}
	if err := s.file.handle.Truncate(slotOffset(needed)); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.file.slots = slices.Delete(s.file.slots, needed, len(s.file.slots))
	return nil
}

// markWritten moves a written segment from the head of the backlog to its slot and to the cache, unless the segment was
// freed during the write. It evicts the oldest cached segments beyond a sixteenth of Options.Memory. The caller holds
// Store.mu for writing.
func (s *Store) markWritten(written *segment, slot int) {
	if len(s.backlog) == 0 || s.backlog[0] != written {
		return
	}
	written.slot = slot
	s.file.slots[slot].segment = written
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

// createFile creates the empty file, in place of any that Recover has not opened. The caller holds fileSemaphore.
func (s *Store) createFile() error {
	_ = os.Remove(s.opts.Path) // If that fails, so does openFile.
	handle, err := s.openFile(s.opts.Path, os.O_RDWR|os.O_CREATE|os.O_EXCL)
	if err != nil {
		return fmt.Errorf("create the prefix store: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.file.handle = handle
	return nil
}

// syncFile makes the written segments, and the file's directory entry, durable.
func (s *Store) syncFile() error {
	s.syncMu.Lock()
	defer s.syncMu.Unlock()
	s.mu.RLock()
	handle := s.file.handle
	err := s.file.syncErr
	s.mu.RUnlock()
	if handle == nil || err != nil {
		return err
	}
	if err := handle.Sync(); err != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.file.syncErr = fmt.Errorf("the prefix store cannot be synced, so this replica takes no snapshots until it "+
			"is restarted: %w", err)
		return s.file.syncErr
	}
	return atomicfile.SyncDir(filepath.Dir(s.opts.Path))
}
