package relay

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// errFull is returned if a body would exceed the spool's size limit.
var errFull = errors.New("the relay's event buffer is full")

// spool is a durable FIFO queue of request bodies. Each body is a zstd file named after its sequence number. A file
// gets that name only when it is complete and synced, so a crash never leaves a truncated entry. While the disk
// cannot be written, new entries take their place in the same queue, but are held in memory.
//
// Concurrency: any number of goroutines may append, and one goroutine consumes.
type spool struct {
	dir           string // directory of the queued entries
	deadLetterDir string // directory of the entries that the coordinator rejected permanently
	maxBytes      int64  // limit of usedBytes
	diskReserve   int64  // free space that the spool leaves on its file system

	maxMemoryBytes int64        // limit of memoryBytes
	memoryBytes    atomic.Int64 // compressed bytes that entries and drafts hold in memory

	// appendMu is held while a body is synced and numbered, which keeps the queue in sequence order. appendMu
	// guards lastSeq and is acquired before mu.
	appendMu sync.Mutex
	lastSeq  uint64 // highest sequence number in use

	mu        sync.Mutex   // guards waiting and usedBytes
	waiting   []spoolEntry // queued entries, oldest first
	usedBytes int64        // compressed bytes of the queued entries and of the bodies being written

	appended chan struct{} // wakes the consumer after an append

	compressor compressor
	expansions sync.Pool // of *expansion
}

// spoolEntry describes one request body in the spool.
type spoolEntry struct {
	seq        uint64 // sequence number, in order of arrival
	bytes      int64  // compressed size
	receivedAt time.Time
	memory     *memoryEntry // nil if the entry has a file
	isGzip     bool
}

// memoryEntry holds a body that could not be written to disk.
type memoryEntry struct {
	body     []byte // compressed
	diskErr  error
	dequeued chan struct{}
}

const (
	entrySuffix   = ".json.zst" // file name suffix of a complete entry
	gzipSuffix    = ".json.gz"  // file name suffix of a dead letter, and of an entry of 0.8.0 or earlier
	partialSuffix = ".part"     // file name suffix of a body that is being written
	// deadLetterDivisor limits the dead-letter directory to spool.maxBytes / deadLetterDivisor.
	deadLetterDivisor = 10
	// maxMemoryBytes limits the compressed bodies in memory.
	maxMemoryBytes = 32 << 20
)

// openSpool opens or creates the spool in dataDir, and queues the entries that a previous run left undelivered.
func openSpool(dataDir string, maxBytes int64) (*spool, error) {
	s := &spool{
		dir:            filepath.Join(dataDir, "events"),
		deadLetterDir:  filepath.Join(dataDir, "refused"),
		maxBytes:       maxBytes,
		maxMemoryBytes: maxMemoryBytes,
		appended:       make(chan struct{}, 1),
	}
	for _, dir := range []string{s.dir, s.deadLetterDir} {
		if err := os.MkdirAll(dir, 0o700); err != nil && !isDiskFull(err) {
			return nil, err
		}
	}
	s.diskReserve = diskspace.ReserveAt(dataDir)
	var err error
	if s.waiting, err = loadEntries(s.dir); err != nil {
		return nil, err
	}
	deadLetters, err := loadEntries(s.deadLetterDir)
	if err != nil {
		return nil, err
	}
	if err := atomicfile.SyncDir(dataDir); err != nil && !isDiskFull(err) {
		return nil, err
	}
	for _, entry := range s.waiting {
		s.usedBytes += entry.bytes
	}
	for _, entry := range slices.Concat(s.waiting, deadLetters) {
		s.lastSeq = max(s.lastSeq, entry.seq)
	}
	return s, nil
}

func isDiskFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// loadEntries returns the spool entries in dir, oldest first. It deletes partial files, whose requests were never
// acknowledged.
func loadEntries(dir string) (entries []spoolEntry, err error) {
	files, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	for _, file := range files {
		if strings.HasSuffix(file.Name(), partialSuffix) {
			if err := os.Remove(filepath.Join(dir, file.Name())); err != nil {
				return nil, err
			}
		}
		digits, _, _ := strings.Cut(file.Name(), ".")
		suffix := file.Name()[len(digits):]
		seq, err := strconv.ParseUint(digits, 10, 64)
		if err != nil || suffix != entrySuffix && suffix != gzipSuffix {
			continue
		}
		info, err := file.Info()
		if err != nil {
			return nil, err
		}
		entries = append(entries,
			spoolEntry{seq: seq, bytes: info.Size(), receivedAt: info.ModTime(), isGzip: suffix == gzipSuffix})
	}
	slices.SortFunc(entries, func(a, b spoolEntry) int { return int(int64(a.seq - b.seq)) })
	return entries, nil
}

// path returns the path of the entry's file in dir.
func (e spoolEntry) path(dir string) string {
	suffix := entrySuffix
	if e.isGzip {
		suffix = gzipSuffix
	}
	return filepath.Join(dir, fmt.Sprintf("%020d%s", e.seq, suffix))
}

// errBadBody wraps a failure to read a body, as opposed to a failure to store it.
var errBadBody = errors.New("incomplete request body")

// append adds a body to the end of the queue. length is its declared length, or -1. The entry is durable unless its
// field memory is set.
func (s *spool) append(body io.Reader, length int64, unverifiedSender string) (spoolEntry, error) {
	d := s.newDraft()
	if err := s.compressor.compress(d, body, length, unverifiedSender); err != nil {
		d.discard()
		if d.err == nil {
			err = fmt.Errorf("%w: %w", errBadBody, err)
		}
		return spoolEntry{}, err
	}
	s.appendMu.Lock()
	defer s.appendMu.Unlock()
	s.lastSeq++
	entry := spoolEntry{seq: s.lastSeq, bytes: d.size, receivedAt: time.Now()}
	if d.diskErr == nil {
		d.diskErr = s.commit(d.file, entry.path(s.dir))
	}
	switch {
	case d.diskErr == nil:
		d.dropMemory()
	case d.isInMemory():
		d.dropFile()
		entry.memory = &memoryEntry{body: slices.Concat(d.memory...), diskErr: d.diskErr, dequeued: make(chan struct{})}
	default:
		d.discard()
		return spoolEntry{}, d.diskErr
	}
	s.mu.Lock()
	s.waiting = append(s.waiting, entry)
	s.mu.Unlock()
	select {
	case s.appended <- struct{}{}:
	default:
	}
	return entry, nil
}

// flush tries once more to write the entries that are only in memory, and returns how many have failed. The consumer
// must have stopped.
func (s *spool) flush() (failed int, lastErr error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, entry := range s.waiting {
		if entry.memory == nil {
			continue
		}
		if err := s.persist(entry); err != nil {
			failed++
			lastErr = err
		}
	}
	return failed, lastErr
}

// reserve adds n to the bytes in use, and reports whether the total is within the limit. The bytes are added even
// if the limit is exceeded; a negative n releases them.
func (s *spool) reserve(n int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.usedBytes += n
	return s.usedBytes <= s.maxBytes
}

// oldest returns the entry at the head of the queue, or false if the queue is empty.
func (s *spool) oldest() (entry spoolEntry, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.waiting) == 0 {
		return entry, false
	}
	return s.waiting[0], true
}

// open opens an entry that is in memory or in dir. The caller must close it.
func (e spoolEntry) open(dir string) (*queuedBody, error) {
	b := &queuedBody{isGzip: e.isGzip}
	if e.memory != nil {
		b.Closer = io.NopCloser(nil)
		b.data = io.NewSectionReader(bytes.NewReader(e.memory.body), 0, e.bytes)
	} else {
		f, err := os.Open(e.path(dir))
		if err != nil {
			return nil, err
		}
		b.Closer = f
		b.data = io.NewSectionReader(f, 0, e.bytes)
	}
	if err := b.readHeader(); err != nil {
		return nil, errors.Join(err, b.Close())
	}
	return b, nil
}

// remove dequeues the oldest entry, which the caller passes in, and deletes its file.
func (s *spool) remove(entry spoolEntry) error {
	s.pop(entry)
	if entry.memory != nil {
		return nil
	}
	return os.Remove(entry.path(s.dir))
}

// moveToDeadLetter dequeues the oldest entry, which the caller passes in, and moves its file to the dead-letter
// directory for an operator to inspect, without its token IDs. The oldest dead letters are deleted if the directory
// exceeds its limit.
func (s *spool) moveToDeadLetter(entry spoolEntry) (path string, err error) {
	s.pop(entry)
	if entry.memory != nil {
		return "", entry.memory.diskErr
	}
	path, err = s.writeDeadLetter(entry, s.dir)
	if err = errors.Join(err, os.Remove(entry.path(s.dir))); err != nil {
		return "", err
	}
	deadLetters, err := loadEntries(s.deadLetterDir)
	if err != nil {
		return path, err
	}
	totalBytes := int64(0)
	for _, letter := range slices.Backward(deadLetters) {
		totalBytes += letter.bytes
		if totalBytes > s.maxBytes/deadLetterDivisor && letter.seq != entry.seq {
			err = errors.Join(err, os.Remove(letter.path(s.deadLetterDir)))
		}
	}
	return path, err
}

// pop removes the oldest entry, which the caller passes in, from the in-memory queue and releases its bytes.
func (s *spool) pop(entry spoolEntry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if entry.memory != nil {
		s.memoryBytes.Add(-entry.bytes)
		close(entry.memory.dequeued)
	}
	s.waiting[0] = spoolEntry{} // Release the body.
	s.waiting = s.waiting[1:]
	s.usedBytes -= entry.bytes
}

// backlog returns the number of queued entries, the bytes in use, and the arrival time of the oldest entry, which
// is zero if the queue is empty.
func (s *spool) backlog() (n int, bytes int64, since time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.waiting) > 0 {
		since = s.waiting[0].receivedAt
	}
	return len(s.waiting), s.usedBytes, since
}
