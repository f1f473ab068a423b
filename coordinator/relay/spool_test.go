package relay

import (
	"crypto/rand"
	"errors"
	"io"
	"net/http/httptest"
	"os"
	"path/filepath"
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
		if _, err := s.append(strings.NewReader(b), ""); err != nil {
			t.Fatal(err)
		}
	}
}

// drain removes all bodies from the spool and returns them in order.
func drain(t *testing.T, s *spool) (all []string) {
	t.Helper()
	for {
		b, ok := s.oldest()
		if !ok {
			return all
		}
		in, err := s.open(b)
		if err != nil {
			t.Fatal(err)
		}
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

// A failed write is reported and leaves no file behind. Later writes succeed once the disk works again.
func TestSpool_RecoversFromWriteErrors(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	mustAppend(t, s, "1")
	wantWriteError := func(when string) {
		t.Helper()
		_, before, _ := s.backlog()
		isReadError, err := s.append(strings.NewReader("lost"), "")
		if _, bytes, _ := s.backlog(); isReadError || err == nil || bytes != before {
			t.Errorf("%s: got isReadError %t, error %v, %d leaked bytes; want a write error and no leak",
				when, isReadError, err, bytes-before)
		}
	}
	moved := s.dir + "-away"
	if err := os.Rename(s.dir, moved); err != nil {
		t.Fatal(err)
	}
	wantWriteError("without the directory")
	if err := os.Rename(moved, s.dir); err != nil {
		t.Fatal(err)
	}
	obstacle := entryPath(s.dir, 2)
	if err := os.Mkdir(obstacle, 0o700); err != nil {
		t.Fatal(err)
	}
	wantWriteError("with a directory at the entry's path")
	if err := os.Remove(obstacle); err != nil {
		t.Fatal(err)
	}
	mustAppend(t, s, "2")
	if got := strings.Join(drain(t, s), " "); got != "1 2" {
		t.Errorf("got bodies %q, want 1 2", got)
	}
	if left, err := os.ReadDir(s.dir); err != nil || len(left) != 0 {
		t.Errorf("got files %v, %v; want none", left, err)
	}
}

func TestSpool_RejectsBodyOverLimit(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 70)
	mustAppend(t, s, "1", "2")
	if _, err := s.append(strings.NewReader("3 is too many"), ""); !errors.Is(err, errFull) {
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
	if _, err := s.append(&read, ""); !errors.Is(err, errFull) || read > 8<<20 {
		t.Errorf("read %d bytes and got %v, want errFull within 8 MiB", read, err)
	}
	if _, err := s.append(strings.NewReader("fits"), ""); err != nil {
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
	isReadError, err := s.append(io.MultiReader(strings.NewReader("half"), iotest.ErrReader(io.ErrUnexpectedEOF)), "")
	if !isReadError || err == nil {
		t.Errorf("got isReadError %t, error %v; want a read error", isReadError, err)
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
		if where, err := s.moveToDeadLetter(b); err != nil || where != entryPath(s.deadLetterDir, b.seq) {
			t.Fatalf("got path %q, %v; want a file in the dead-letter directory", where, err)
		}
	}
	all, err := loadEntries(s.deadLetterDir)
	if err != nil || len(all) == 0 || len(all) > 4 || all[len(all)-1].seq != 20 {
		t.Errorf("got dead letters %v, %v; want at most 4, ending with number 20", all, err)
	}
}

func TestSpool_CompressesOnlyStartOfLongBody(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<30)
	body := strings.Repeat("0123456789abcdef", maxCompressedBytes/16+1<<16) + "end"
	mustAppend(t, s, body)
	if _, bytes, _ := s.backlog(); bytes < 1<<20 || bytes > 3<<20 {
		t.Errorf("got %d bytes on disk for a body of %d, want 1 to 3 MiB", bytes, len(body))
	}
	if got := drain(t, s); len(got) != 1 || got[0] != body {
		t.Error("got a different body, want the original")
	}
}

func TestSpool_LeavesTheDiskReserve(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	s.diskReserve = 1 << 60
	if isReadError, err := s.append(strings.NewReader("1"), ""); isReadError || !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("got %v, want ENOSPC", err)
	}
	s.diskReserve = 1
	mustAppend(t, s, "2")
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
