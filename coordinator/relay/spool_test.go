package relay

import (
	"crypto/rand"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"
)

func mustOpen(t *testing.T, dir string, most int64) *spool {
	t.Helper()
	s, err := openSpool(dir, most)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func mustPut(t *testing.T, s *spool, bodies ...string) {
	t.Helper()
	for _, b := range bodies {
		if _, err := s.put(strings.NewReader(b)); err != nil {
			t.Fatal(err)
		}
	}
}

// drain returns the bodies in order, and removes them.
func drain(t *testing.T, s *spool) (all []string) {
	t.Helper()
	for {
		b, ok := s.oldest()
		if !ok {
			return all
		}
		in, err := s.read(b)
		if err != nil {
			t.Fatal(err)
		}
		text, err := io.ReadAll(in)
		if err := errors.Join(err, in.Close(), s.delivered(b)); err != nil {
			t.Fatal(err)
		}
		all = append(all, string(text))
	}
}

func TestSpool_KeepsOrderOverRestarts(t *testing.T) {
	dir := t.TempDir()
	s := mustOpen(t, dir, 1<<20)
	mustPut(t, s, "1", "2", "3")
	first, _ := s.oldest()
	if err := s.delivered(first); err != nil {
		t.Fatal(err)
	}
	// What a crash leaves of a body whose sender has no answer.
	if err := os.WriteFile(filepath.Join(s.dir, "77"+incomplete), []byte("half"), 0o600); err != nil {
		t.Fatal(err)
	}
	s = mustOpen(t, dir, 1<<20)
	mustPut(t, s, "4")
	if got := strings.Join(drain(t, s), " "); got != "2 3 4" {
		t.Errorf("got %q", got)
	}
	left, err := os.ReadDir(s.dir)
	if _, bytes, _ := s.size(); err != nil || len(left) != 0 || bytes != 0 {
		t.Errorf("%v, %d bytes, %v: want nothing", left, bytes, err)
	}
}

// If a body cannot be written, the sender is told, nothing of it is left, and the next one is taken when the
// disk can be written again.
func TestSpool_BrokenDisk(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	mustPut(t, s, "1")
	lost := func(when string) {
		t.Helper()
		_, before, _ := s.size()
		theirs, err := s.put(strings.NewReader("lost"))
		if _, bytes, _ := s.size(); theirs || err == nil || bytes != before {
			t.Errorf("%s: %v, %v, %d bytes are counted for nothing", when, theirs, err, bytes-before)
		}
	}
	away := s.dir + "-away"
	if err := os.Rename(s.dir, away); err != nil {
		t.Fatal(err)
	}
	lost("without the directory")
	if err := os.Rename(away, s.dir); err != nil {
		t.Fatal(err)
	}
	inTheWay := name(s.dir, 2)
	if err := os.Mkdir(inTheWay, 0o700); err != nil {
		t.Fatal(err)
	}
	lost("with something where the file belongs")
	if err := os.Remove(inTheWay); err != nil {
		t.Fatal(err)
	}
	mustPut(t, s, "2")
	if got := strings.Join(drain(t, s), " "); got != "1 2" {
		t.Errorf("got %q", got)
	}
	if left, err := os.ReadDir(s.dir); err != nil || len(left) != 0 {
		t.Errorf("%v are left, %v", left, err)
	}
}

func TestSpool_Limit(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 70)
	mustPut(t, s, "1", "2")
	if _, err := s.put(strings.NewReader("3 is too many")); !errors.Is(err, errFull) {
		t.Errorf("got %v", err)
	}
	if got := strings.Join(drain(t, s), " "); got != "1 2" {
		t.Errorf("got %q", got)
	}
	mustPut(t, s, "4")
}

// TestSpool_EndlessBody: a body that does not fit is refused when the limit is reached, however long it is.
func TestSpool_EndlessBody(t *testing.T) {
	s, err := openSpool(t.TempDir(), 1<<20)
	if err != nil {
		t.Fatal(err)
	}
	read := countingReader(0)
	if _, err := s.put(&read); !errors.Is(err, errFull) || read > 8<<20 {
		t.Errorf("%d bytes were read: %v", read, err)
	}
	if _, err := s.put(strings.NewReader("fits")); err != nil {
		t.Error(err)
	}
}

// countingReader has random bytes without an end.
type countingReader int

func (n *countingReader) Read(b []byte) (int, error) {
	*n += countingReader(len(b))
	return rand.Read(b)
}

func TestSpool_BrokenBody(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<20)
	theirs, err := s.put(io.MultiReader(strings.NewReader("half"), iotest.ErrReader(io.ErrUnexpectedEOF)))
	if !theirs || err == nil {
		t.Errorf("%v, %v", theirs, err)
	}
	if _, ok := s.oldest(); ok {
		t.Error("half a body waits")
	}
}

// Only the newest of what was refused is kept.
func TestSpool_RefusedIsBounded(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1000)
	for range 20 {
		mustPut(t, s, "refused")
		b, _ := s.oldest()
		if where, err := s.refused(b); err != nil || where != name(s.aside, b.number) {
			t.Fatal(where, err)
		}
	}
	all, err := list(s.aside)
	if err != nil || len(all) == 0 || len(all) > 4 || all[len(all)-1].number != 20 {
		t.Errorf("%v, %v", all, err)
	}
}

// Of a long body, only the beginning is compressed. It comes out as it went in.
func TestSpool_LongBody(t *testing.T) {
	s := mustOpen(t, t.TempDir(), 1<<30)
	body := strings.Repeat("0123456789abcdef", compressed/16+1<<16) + "end"
	mustPut(t, s, body)
	if _, bytes, _ := s.size(); bytes < 1<<20 || bytes > 3<<20 {
		t.Errorf("%d bytes of %d", bytes, len(body))
	}
	if got := drain(t, s); len(got) != 1 || got[0] != body {
		t.Error("another body")
	}
}
