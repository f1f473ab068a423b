package relay

import (
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// errFull is returned if a body would exceed the spool's size limit.
var errFull = errors.New("the relay's event buffer is full")

// spool is a durable FIFO queue of request bodies. Each body is a gzip file named after its sequence number. A file
// gets that name only when it is complete and synced, so a crash never leaves a truncated entry.
//
// Concurrency: any number of goroutines may append, and one goroutine consumes.
type spool struct {
	dir           string // directory of the queued entries
	deadLetterDir string // directory of the entries that the coordinator rejected permanently
	maxBytes      int64  // limit of usedBytes
	diskReserve   int64  // free space that the spool leaves on its file system

	// appendMu is held while a body is synced and numbered, which keeps the queue in sequence order. appendMu
	// guards lastSeq and is acquired before mu.
	appendMu sync.Mutex
	lastSeq  uint64 // highest sequence number in use

	mu        sync.Mutex   // guards waiting and usedBytes
	waiting   []spoolEntry // queued entries, oldest first
	usedBytes int64        // compressed bytes of the queued entries and of the bodies being written

	appended chan struct{} // wakes the consumer after an append
}

// spoolEntry describes the file of one request body in the spool.
type spoolEntry struct {
	seq        uint64 // sequence number, in order of arrival
	bytes      int64  // compressed size
	receivedAt time.Time
}

const (
	entrySuffix   = ".json.gz" // file name suffix of a complete entry
	partialSuffix = ".part"    // file name suffix of a body that is being written
	// deadLetterDivisor limits the dead-letter directory to spool.maxBytes / deadLetterDivisor.
	deadLetterDivisor = 10
)

// openSpool opens or creates the spool in dataDir, and queues the entries that a previous run left undelivered.
func openSpool(dataDir string, maxBytes int64) (*spool, error) {
	s := &spool{
		dir:           filepath.Join(dataDir, "events"),
		deadLetterDir: filepath.Join(dataDir, "refused"),
		maxBytes:      maxBytes,
		appended:      make(chan struct{}, 1),
	}
	for _, dir := range []string{s.dir, s.deadLetterDir} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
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
	for _, letter := range deadLetters { // An earlier release, or a crash, may have left token IDs in it.
		_ = redact(entryPath(s.deadLetterDir, letter.seq)) // On failure, the letter is deleted.
	}
	if err := syncDir(dataDir); err != nil {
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

// loadEntries returns the spool entries in dir, oldest first. It deletes partial files, whose requests were never
// acknowledged.
func loadEntries(dir string) (entries []spoolEntry, err error) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, file := range files {
		if strings.HasSuffix(file.Name(), partialSuffix) {
			if err := os.Remove(filepath.Join(dir, file.Name())); err != nil {
				return nil, err
			}
		}
		digits, ok := strings.CutSuffix(file.Name(), entrySuffix)
		seq, err := strconv.ParseUint(digits, 10, 64)
		if !ok || err != nil {
			continue
		}
		info, err := file.Info()
		if err != nil {
			return nil, err
		}
		entries = append(entries, spoolEntry{seq: seq, bytes: info.Size(), receivedAt: info.ModTime()})
	}
	slices.SortFunc(entries, func(a, b spoolEntry) int { return int(int64(a.seq - b.seq)) })
	return entries, nil
}

// entryPath returns the path of the spool entry with the given sequence number.
func entryPath(dir string, seq uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%020d%s", seq, entrySuffix))
}

// append adds a body to the end of the queue. If err is nil, the body is durable. isReadError distinguishes a
// failure to read the body from a full spool or a disk error.
func (s *spool) append(body io.Reader, unverifiedSender string) (isReadError bool, err error) {
	if err := diskspace.Check(s.dir, 0, s.diskReserve); err != nil {
		return false, err
	}
	f, err := os.CreateTemp(s.dir, "*"+partialSuffix)
	if err != nil {
		return false, err
	}
	out := &limitedFile{file: &diskspace.Guard{Writer: f, Path: s.dir, Reserve: s.diskReserve}, spool: s}
	defer func() {
		if err != nil {
			os.Remove(f.Name())
			s.reserve(-out.reservedBytes)
		}
	}()
	if err = compress(out, body, unverifiedSender); err != nil {
		f.Close()
		return out.err == nil, err
	}
	s.appendMu.Lock()
	defer s.appendMu.Unlock()
	if err = errors.Join(f.Sync(), f.Close()); err != nil {
		return false, err
	}
	s.lastSeq++
	entry := spoolEntry{seq: s.lastSeq, bytes: out.reservedBytes, receivedAt: time.Now()}
	if err = os.Rename(f.Name(), entryPath(s.dir, entry.seq)); err != nil {
		return false, err
	}
	if err = syncDir(s.dir); err != nil {
		os.Remove(entryPath(s.dir, entry.seq)) // If this fails, the body is delivered after a restart.
		return false, err
	}
	s.mu.Lock()
	s.waiting = append(s.waiting, entry)
	s.mu.Unlock()
	select {
	case s.appended <- struct{}{}:
	default:
	}
	return false, nil
}

// syncDir flushes a directory to disk, which makes new and renamed files durable.
func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// maxCompressedBytes limits how much of a body is compressed. Compression runs at 30 to 100 MB/s, and an MP server
// waits only 2 s for the response.
const maxCompressedBytes = 32 << 20

// gzipWriters saves each request the allocation of a compressor, which takes more than 1 MiB.
var gzipWriters = sync.Pool{New: func() any { return newGzipWriter(gzip.BestSpeed) }}

func newGzipWriter(level int) *gzip.Writer {
	w, _ := gzip.NewWriterLevel(nil, level) // Only an invalid level fails.
	return w
}

// compress copies in to out in gzip format. Data beyond maxCompressedBytes is stored uncompressed, in a second gzip
// member.
func compress(out io.Writer, in io.Reader, comment string) error {
	fast := gzipWriters.Get().(*gzip.Writer)
	defer gzipWriters.Put(fast)
	n, err := writeGzipMember(fast, out, in, maxCompressedBytes, comment)
	if err != nil || n < maxCompressedBytes {
		return err
	}
	_, err = writeGzipMember(newGzipWriter(gzip.NoCompression), out, in, math.MaxInt64, "")
	return err
}

// writeGzipMember compresses up to maxBytes of in as one gzip member, and returns the number of bytes read.
func writeGzipMember(w *gzip.Writer, out io.Writer, in io.Reader, maxBytes int64, comment string) (int64, error) {
	w.Reset(out)
	w.Comment = comment
	n, err := io.CopyN(w, in, maxBytes)
	if err != nil && err != io.EOF {
		return n, err
	}
	return n, w.Close()
}

// limitedFile is a file whose writes count toward the spool's size limit, and fail with errFull beyond the limit.
type limitedFile struct {
	file          io.Writer
	spool         *spool
	reservedBytes int64 // bytes that this file has added to spool.usedBytes
	err           error // error of the last write
}

func (f *limitedFile) Write(p []byte) (n int, err error) {
	f.reservedBytes += int64(len(p))
	if f.spool.reserve(int64(len(p))) {
		n, f.err = f.file.Write(p)
	} else {
		f.err = errFull
	}
	return n, f.err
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

// queuedBody reads the original body of an entry.
type queuedBody struct {
	io.Reader
	io.Closer
	size int64
	// unverifiedSender is the fingerprint of the sender's credential, or "" if the relay has authorized it. It is
	// stored as the gzip comment.
	unverifiedSender string
}

// open verifies an entry's checksum and returns a reader of the original body. The caller must close the reader.
func (s *spool) open(entry spoolEntry) (*queuedBody, error) {
	f, err := os.Open(entryPath(s.dir, entry.seq))
	if err != nil {
		return nil, err
	}
	var size int64
	unzipped, err := gzip.NewReader(f)
	if err == nil {
		size, err = io.Copy(io.Discard, unzipped) // Reading to the end verifies the checksum.
	}
	if err == nil {
		_, err = f.Seek(0, io.SeekStart)
	}
	if err == nil {
		err = unzipped.Reset(f)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &queuedBody{Reader: unzipped, Closer: f, size: size, unverifiedSender: unzipped.Comment}, nil
}

// remove dequeues the oldest entry, which the caller passes in, and deletes its file.
func (s *spool) remove(entry spoolEntry) error {
	s.pop(entry)
	return os.Remove(entryPath(s.dir, entry.seq))
}

// moveToDeadLetter dequeues the oldest entry, which the caller passes in, and moves its file to the dead-letter
// directory for an operator to inspect, without its token IDs. The oldest dead letters are deleted if the directory
// exceeds its limit.
func (s *spool) moveToDeadLetter(entry spoolEntry) (path string, err error) {
	s.pop(entry)
	path = entryPath(s.deadLetterDir, entry.seq)
	if err := os.Rename(entryPath(s.dir, entry.seq), path); err != nil {
		return "", err
	}
	if err := redact(path); err != nil {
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
			err = errors.Join(err, os.Remove(entryPath(s.deadLetterDir, letter.seq)))
		}
	}
	return path, err
}

// pop removes the oldest entry, which the caller passes in, from the in-memory queue and releases its bytes.
func (s *spool) pop(entry spoolEntry) {
	s.mu.Lock()
	defer s.mu.Unlock()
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
