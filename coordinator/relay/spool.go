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
)

// errFull is returned if a body does not fit into the spool.
var errFull = errors.New("the relay's event buffer is full")

// spool is a queue of bodies on disk, each a file of its own: NUMBER.json.gz, in order of
// arrival. A file gets that name when it is complete and on disk, so that a crash leaves no
// half of one.
type spool struct {
	dir, aside string // what waits, and what was refused
	most       int64

	arriving sync.Mutex // held while a body is made durable and gets its number; before mu
	last     uint64     // number

	mu      sync.Mutex
	waiting []spooled // the oldest first
	bytes   int64     // of what waits or arrives
	more    chan struct{}
}

// spooled is a body in the spool.
type spooled struct {
	number uint64
	bytes  int64
	came   time.Time
}

const (
	complete   = ".json.gz"
	incomplete = ".part"
	// asideShare of the limit is how much of what was refused is kept, the newest.
	asideShare = 10
)

// openSpool reads what waits in dir.
func openSpool(dir string, most int64) (*spool, error) {
	s := &spool{dir: filepath.Join(dir, "events"), aside: filepath.Join(dir, "refused"), most: most,
		more: make(chan struct{}, 1)}
	var refused []spooled
	for d, all := range map[string]*[]spooled{s.dir: &s.waiting, s.aside: &refused} {
		err := os.MkdirAll(d, 0o700)
		if err == nil {
			*all, err = list(d)
		}
		if err != nil {
			return nil, err
		}
	}
	if err := syncDir(dir); err != nil {
		return nil, err
	}
	for _, b := range s.waiting {
		s.bytes += b.bytes
	}
	for _, b := range slices.Concat(s.waiting, refused) {
		s.last = max(s.last, b.number)
	}
	return s, nil
}

// list returns the bodies in a directory, the oldest first. It removes halves of them, whose senders have no answer.
func list(dir string) (all []spooled, err error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), incomplete) {
			if err := os.Remove(filepath.Join(dir, e.Name())); err != nil {
				return nil, err
			}
		}
		digits, ok := strings.CutSuffix(e.Name(), complete)
		number, err := strconv.ParseUint(digits, 10, 64)
		if !ok || err != nil {
			continue
		}
		info, err := e.Info()
		if err != nil {
			return nil, err
		}
		all = append(all, spooled{number, info.Size(), info.ModTime()})
	}
	slices.SortFunc(all, func(a, b spooled) int { return int(int64(a.number - b.number)) })
	return all, nil
}

func name(dir string, number uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%020d%s", number, complete))
}

// put adds a body. When it returns nil, the body outlives a power failure. The bool says
// whether an error is one of reading the body.
func (s *spool) put(body io.Reader) (theirs bool, err error) {
	f, err := os.CreateTemp(s.dir, "*"+incomplete)
	if err != nil {
		return false, err
	}
	out := &bounded{File: f, spool: s}
	defer func() {
		if err != nil {
			os.Remove(f.Name())
			s.take(-out.n)
		}
	}()
	if err = compress(out, body); err != nil {
		f.Close()
		return out.err == nil, err
	}
	s.arriving.Lock()
	defer s.arriving.Unlock()
	if err = errors.Join(f.Sync(), f.Close()); err != nil {
		return false, err
	}
	s.last++
	b := spooled{s.last, out.n, time.Now()}
	if err = os.Rename(f.Name(), name(s.dir, b.number)); err != nil {
		return false, err
	}
	if err = syncDir(s.dir); err != nil {
		os.Remove(name(s.dir, b.number)) // or else it comes late, which is harmless
		return false, err
	}
	s.mu.Lock()
	s.waiting = append(s.waiting, b)
	s.mu.Unlock()
	select {
	case s.more <- struct{}{}:
	default:
	}
	return false, nil
}

func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// compressed is how much of a body is compressed, at some 30 to 100 MB a second. LMCache's server gives up
// after 2 s, so the rest is only written, as a second part of the file.
const compressed = 32 << 20

func compress(out io.Writer, in io.Reader) error {
	for level, most := gzip.BestSpeed, int64(compressed); ; level, most = gzip.NoCompression, math.MaxInt64 {
		z, err := gzip.NewWriterLevel(out, level)
		if err != nil {
			return err
		}
		n, err := io.CopyN(z, in, most)
		if err != nil && err != io.EOF {
			return err
		}
		if err := z.Close(); err != nil || n < most {
			return err
		}
	}
}

// bounded is a file whose bytes count towards the spool's limit.
type bounded struct {
	*os.File
	spool *spool
	n     int64
	err   error
}

func (b *bounded) Write(p []byte) (n int, err error) {
	b.n += int64(len(p))
	if b.spool.take(int64(len(p))) {
		n, b.err = b.File.Write(p)
	} else {
		b.err = errFull
	}
	return n, b.err
}

// take adds to the bytes, and reports whether they are within the limit.
func (s *spool) take(n int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.bytes += n
	return s.bytes <= s.most
}

// oldest returns the body that is next.
func (s *spool) oldest() (b spooled, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.waiting) == 0 {
		return b, false
	}
	return s.waiting[0], true
}

// read returns a body as it came, if the disk has kept all of it. The caller closes it.
func (s *spool) read(b spooled) (io.ReadCloser, error) {
	f, err := os.Open(name(s.dir, b.number))
	if err != nil {
		return nil, err
	}
	z, err := gzip.NewReader(f)
	if err == nil {
		_, err = io.Copy(io.Discard, z) // which checks it
	}
	if err == nil {
		_, err = f.Seek(0, io.SeekStart)
	}
	if err == nil {
		err = z.Reset(f)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return struct {
		io.Reader
		io.Closer
	}{z, f}, nil
}

// delivered removes the oldest body.
func (s *spool) delivered(b spooled) error {
	s.pop(b)
	return os.Remove(name(s.dir, b.number))
}

// refused sets the oldest body aside, for someone to look at.
func (s *spool) refused(b spooled) (where string, err error) {
	s.pop(b)
	where = name(s.aside, b.number)
	if err := os.Rename(name(s.dir, b.number), where); err != nil {
		return "", err
	}
	all, err := list(s.aside)
	if err != nil {
		return where, err
	}
	kept := int64(0)
	for _, old := range slices.Backward(all) {
		if kept += old.bytes; kept > s.most/asideShare && old.number != b.number {
			err = errors.Join(err, os.Remove(name(s.aside, old.number)))
		}
	}
	return where, err
}

func (s *spool) pop(b spooled) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.waiting = s.waiting[1:]
	s.bytes -= b.bytes
}

// size returns how many bodies wait, their bytes, and when the oldest came.
func (s *spool) size() (n int, bytes int64, since time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.waiting) > 0 {
		since = s.waiting[0].came
	}
	return len(s.waiting), s.bytes, since
}
