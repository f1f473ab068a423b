package reload

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A change takes effect once two consecutive calls of Get have read the same content. The modification time never
// changes, so only the content reveals it.
func TestFile(t *testing.T) {
	name := filepath.Join(t.TempDir(), "file")
	write := func(text string) {
		t.Helper()
		err := errors.Join(os.WriteFile(name, []byte(text), 0o600), os.Chtimes(name, time.Time{}, time.Unix(1, 0)))
		if err != nil {
			t.Fatal(err)
		}
	}
	failsTemporarily := false
	parse := func(b []byte) (string, error) {
		if string(b) == "bad" || failsTemporarily {
			return "", errors.New("it is bad")
		}
		return string(b), nil
	}
	if _, err := File(name, parse, nil); err == nil {
		t.Error("got no error for a missing file")
	}
	write("one")
	var reported error
	f, err := File(name, parse, func(err error) { reported = err })
	if err != nil {
		t.Fatal(err)
	}

	// get calls Get once, and checks its value and the error that it reports, if any.
	get := func(wantValue, wantError string) {
		t.Helper()
		reported = nil
		got := f.Get()
		hasWrongText := reported != nil && !strings.Contains(reported.Error(), wantError)
		if got != wantValue || (reported == nil) != (wantError == "") || hasWrongText {
			t.Errorf("got %q and the error %v, want %q and %q", got, reported, wantValue, wantError)
		}
	}
	get("one", "")

	// A partially written file is never loaded.
	write("tw")
	get("one", "")
	write("two")
	get("one", "")
	get("two", "")
	get("two", "")

	// An invalid file is reported once, and the previous value stays.
	write("bad")
	get("two", "")
	get("two", "file: it is bad")
	get("two", "")

	// So is a missing file, until it is back.
	if err := os.Remove(name); err != nil {
		t.Fatal(err)
	}
	get("two", "")
	get("two", "no such file")
	write("three")
	get("two", "")
	get("three", "")

	// A temporary error, such as too many open files, is retried without another change.
	write("4")
	failsTemporarily = true
	get("three", "")
	get("three", "it is bad")
	failsTemporarily = false
	get("4", "")
}

// A write that begins just after the second read does not affect the value, because the file is not read again.
func TestFile_WrittenWhileLoaded(t *testing.T) {
	name := filepath.Join(t.TempDir(), "file")
	write := func(text string) {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write("one")
	f, err := File(name, func(b []byte) (string, error) { return string(b), nil }, func(err error) { t.Error(err) })
	if err != nil {
		t.Fatal(err)
	}
	write("two")
	f.Get()
	readVersion := f.readVersion
	f.readVersion = func() version {
		defer write("thr")
		return readVersion()
	}
	if got := f.Get(); got != "two" {
		t.Errorf("got %q, want the content that both reads have found", got)
	}
}
