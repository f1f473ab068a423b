package relay

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"
)

func mustOpen(t *testing.T, dir string, maxBytes int64) *spool {
	t.Helper()
	s, err := openSpool(dir, maxBytes)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func mustAppend(t *testing.T, s *spool, bodies ...string) {
	t.Helper()
	for _, b := range bodies {
		if _, err := s.append(strings.NewReader(b), int64(len(b)), ""); err != nil {
			t.Fatal(err)
		}
	}
}

// mustExpand returns the original body of an entry, and its unverified sender.
func mustExpand(t *testing.T, s *spool, entry spoolEntry) (payload, string) {
	t.Helper()
	body, err := entry.open(s.dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { body.Close() })
	plain, err := s.expand(body)
	if err != nil {
		t.Fatal(err)
	}
	return plain, body.unverifiedSender
}

// drain removes all bodies from the spool and returns them in order.
func drain(t *testing.T, s *spool) (all []string) {
	t.Helper()
	for {
		b, ok := s.oldest()
		if !ok {
			return all
		}
		in, _ := mustExpand(t, s, b)
		text, err := io.ReadAll(in)
		if err := errors.Join(err, in.Close(), s.remove(b)); err != nil {
			t.Fatal(err)
		}
		all = append(all, string(text))
	}
}

func TestSpool_KeepsOrderOverRestarts(t *testing.T) {
	dir := t.TempDir()
	s := mustOpen(t, dir, 1<<20)
	mustAppend(t, s, "1", "2", "3")
	first, _ := s.oldest()
	if err := s.remove(first); err != nil {
		t.Fatal(err)
	}
	// Simulate a crash in the middle of an append.
	if err := os.WriteFile(filepath.Join(s.dir, "77"+partialSuffix), []byte("half"), 0o600); err != nil {
		t.Fatal(err)
	}
	s = mustOpen(t, dir, 1<<20)
	mustAppend(t, s, "4")
	if got := strings.Join(drain(t, s), " "); got != "2 3 4" {
		t.Errorf("got bodies %q, want 2 3 4", got)
	}
	left, err := os.ReadDir(s.dir)
	if _, bytes, _ := s.backlog(); err != nil || len(left) != 0 || bytes != 0 {
		t.Errorf("got files %v, %d bytes, %v; want an empty spool", left, bytes, err)
	}
}

func TestSpool_KeepsOrderThroughWriteErrors(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	mustAppend(t, s, "1")
	obstacle := spoolEntry{seq: 2}.path(s.dir)
	if err := os.Mkdir(obstacle, 0o700); err != nil {
		t.Fatal(err)
	}
	mustAppend(t, s, "2")
	if err := os.Remove(obstacle); err != nil {
		t.Fatal(err)
	}
	s.diskReserve = fullDisk
	mustAppend(t, s, "3")
	s.diskReserve = 0
	mustAppend(t, s, "4")
	if got := strings.Join(drain(t, s), " "); got != "1 2 3 4" {
		t.Errorf("got bodies %q, want 1 2 3 4", got)
	}
	wantEmpty(t, s)
}

// fullDisk is a reserve that no file system has room for.
const fullDisk = 1 << 60

func wantEmpty(t *testing.T, s *spool) {
	t.Helper()
	files, err := os.ReadDir(s.dir)
	if n, bytes, _ := s.backlog(); err != nil || len(files) != 0 || n != 0 || bytes != 0 || s.memoryBytes.Load() != 0 {
		t.Errorf("got files %v, %v, %d entries, %d bytes and %d in memory; want an empty spool",
			files, err, n, bytes, s.memoryBytes.Load())
	}
}

func TestSpool_FlushSavesWhatIsInMemory(t *testing.T) {
	dir := t.TempDir()
	s := mustOpen(t, dir, 1<<20)
	s.diskReserve = fullDisk
	mustAppend(t, s, "1")
	s.diskReserve = 0
	mustAppend(t, s, "2")
	s.diskReserve = fullDisk
	if _, err := s.flush(); err != nil {
		t.Fatal(err)
	}
	if got := strings.Join(drain(t, mustOpen(t, dir, 1<<20)), " "); got != "1 2" {
		t.Errorf("got bodies %q, want 1 2", got)
	}
}

func TestSpool_DetectsEveryTruncation(t *testing.T) {
	var s spool
	var whole bytes.Buffer
	body := strings.NewReader(strings.Repeat(eventBody(1), 100))
	if err := s.compressor.compress(&whole, body, -1, "sender"); err != nil {
		t.Fatal(err)
	}
	for n := range int64(whole.Len()) {
		body, err := spoolEntry{bytes: n, memory: &memoryEntry{body: whole.Bytes()}}.open("")
		if err == nil {
			_, err = s.expand(body)
		}
		if err == nil {
			t.Errorf("%d of %d bytes were accepted", n, whole.Len())
		}
	}
}

func TestSpool_RejectsBodyOverLimit(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 40)
	mustAppend(t, s, "1", "2")
	if _, err := s.append(strings.NewReader("3 is too many"), -1, ""); !errors.Is(err, errFull) {
		t.Errorf("got %v, want errFull", err)
	}
	if got := strings.Join(drain(t, s), " "); got != "1 2" {
		t.Errorf("got bodies %q, want 1 2", got)
	}
	mustAppend(t, s, "4")
}

func TestSpool_StopsReadingAtLimit(t *testing.T) {
	s, err := openSpool(t.TempDir(), 1<<20)
	if err != nil {
		t.Fatal(err)
	}
	read := countingReader(0)
	if _, err := s.append(&read, -1, ""); !errors.Is(err, errFull) || read > 8<<20 {
		t.Errorf("read %d bytes and got %v, want errFull within 8 MiB", read, err)
	}
	if _, err := s.append(strings.NewReader("fits"), -1, ""); err != nil {
		t.Error(err)
	}
}

// countingReader yields random bytes forever and counts them.
type countingReader int

func (n *countingReader) Read(b []byte) (int, error) {
	*n += countingReader(len(b))
	return rand.Read(b)
}

func TestSpool_DiscardsIncompleteBody(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	_, err := s.append(io.MultiReader(strings.NewReader("half"), iotest.ErrReader(io.ErrUnexpectedEOF)), -1, "")
	if !errors.Is(err, errBadBody) {
		t.Errorf("got %v, want a read error", err)
	}
	if _, ok := s.oldest(); ok {
		t.Error("got a queued entry, want none for an incomplete body")
	}
}

func TestSpool_KeepsOnlyNewestDeadLetters(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1000)
	for range 20 {
		mustAppend(t, s, "refused")
		b, _ := s.oldest()
		if where, err := s.moveToDeadLetter(b); err != nil || filepath.Dir(where) != s.deadLetterDir {
			t.Fatalf("got path %q, %v; want a file in the dead-letter directory", where, err)
		}
	}
	all, err := loadEntries(s.deadLetterDir)
	if err != nil || len(all) == 0 || len(all) > 4 || all[len(all)-1].seq != 20 {
		t.Errorf("got dead letters %v, %v; want at most 4, ending with number 20", all, err)
	}
}

func TestSpool_ExpandsBodiesOfAnySize(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<30)
	for _, size := range []int64{0, 100_000, maxBufferedBytes, maxBufferedBytes + 1} {
		want := strings.Repeat("0123456789", int(size/10+1))[:size]
		for _, declared := range []int64{size, -1} {
			entry, err := s.append(strings.NewReader(want), declared, "sender")
			if err != nil {
				t.Fatal(err)
			}
			body, sender := mustExpand(t, s, entry)
			got, err := io.ReadAll(body)
			if err != nil || string(got) != want || body.size != size || sender != "sender" {
				t.Errorf("got %d of %d bytes from %q, %v; want the original %d bytes from the sender",
					len(got), body.size, sender, err, size)
			}
			body.Close()
		}
	}
}

func TestSpool_StalledSendersDoNotBlockOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := mustOpen(t, t.TempDir(), 1<<20)
		for range maxWideEncoders + 1 {
			stalled, sender := io.Pipe()
			defer sender.CloseWithError(io.ErrUnexpectedEOF)
			go s.append(stalled, -1, "")
		}
		synctest.Wait()
		mustAppend(t, s, "1")
		if got := drain(t, s); !slices.Equal(got, []string{"1"}) {
			t.Errorf("got bodies %q, want 1", got)
		}
	})
}

// The HTTP transport may go on reading a request's body after an early response.
func TestSpool_ClosedBodyDoesNotExposeRecycledMemory(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	mustAppend(t, s, "first", "second")
	for range 2 {
		entry, _ := s.oldest()
		body, _ := mustExpand(t, s, entry)
		if err := errors.Join(body.Close(), body.Close(), s.remove(entry)); err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(body); len(got) > 0 || err == nil {
			t.Errorf("entry %d: read %q, %v after Close; want an error", entry.seq, got, err)
		}
	}
	mustAppend(t, s, "a", "b")
	if got, want := drain(t, s), []string{"a", "b"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestSpool_BodyBeyondTheMemoryLimitNeedsTheDisk(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	s.diskReserve, s.maxMemoryBytes = fullDisk, 100<<10
	if _, err := s.append(io.LimitReader(rand.Reader, 300<<10), -1, ""); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("got %v, want ENOSPC", err)
	}
	s.diskReserve = 1
	if _, err := s.append(io.LimitReader(rand.Reader, 300<<10), -1, ""); err != nil {
		t.Fatal(err)
	}
	if got := drain(t, s); len(got) != 1 || len(got[0]) != 300<<10 {
		t.Errorf("got %d bodies, want one of 300 KiB", len(got))
	}
	wantEmpty(t, s)
}

func TestRelay_BacklogShowsLateAndRejectedEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{"a": refusesConnection}}, Options{})
		post := func() {
			r.handleEvents(httptest.NewRecorder(), httptest.NewRequest("POST", "/events", strings.NewReader("{}")))
		}
		post()
		time.Sleep(time.Minute)
		if age, rejectedAt := r.Backlog(); age != time.Minute || !rejectedAt.IsZero() {
			t.Errorf("got the age %s and a rejection at %s, want a minute and none", age, rejectedAt)
		}
		r.spool.maxBytes = 1
		post()
		if _, rejectedAt := r.Backlog(); !rejectedAt.Equal(time.Now()) {
			t.Errorf("got a rejection at %s, want one now", rejectedAt)
		}
	})
}
