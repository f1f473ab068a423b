package reload

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A file is written in two steps, replaced by one with an older date, broken, deleted and there again.
func TestFile(t *testing.T) {
	name := filepath.Join(t.TempDir(), "file")
	write := func(text string) {
		t.Helper()
		err := errors.Join(os.WriteFile(name, []byte(text), 0o600), os.Chtimes(name, time.Time{}, time.Unix(1, 0)))
		if err != nil {
			t.Fatal(err)
		}
	}
	passing := false
	parse := func(b []byte) (string, error) {
		if string(b) == "bad" || passing {
			return "", errors.New("it is bad")
		}
		return string(b), nil
	}
	if _, err := File(name, parse, nil); err == nil {
		t.Error("no file, and no error")
	}
	write("one")
	var told error
	f, err := File(name, parse, func(err error) { told = err })
	if err != nil {
		t.Fatal(err)
	}
	look := func(value, fault string) {
		t.Helper()
		told = nil
		got := f.Get()
		if got != value || (told == nil) != (fault == "") || told != nil && !strings.Contains(told.Error(), fault) {
			t.Errorf("%q, %v; want %q, %q", got, told, value, fault)
		}
	}
	look("one", "")
	write("tw")
	look("one", "")
	write("two")
	look("one", "")
	look("two", "")
	look("two", "")
	write("bad")
	look("two", "")
	look("two", "file: it is bad")
	look("two", "")
	if err := os.Remove(name); err != nil {
		t.Fatal(err)
	}
	look("two", "")
	look("two", "no such file")
	write("three")
	look("two", "")
	look("three", "")
	write("4")
	passing = true // as when there are too many open files
	look("three", "")
	look("three", "it is bad")
	passing = false
	look("4", "")
}

// Somebody begins to write between a look at the file and what is made of it.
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
	look := f.readVersion
	f.readVersion = func() version {
		defer write("thr")
		return look()
	}
	if got := f.Get(); got != "two" {
		t.Errorf("%q, want what both looks have found", got)
	}
}
