package reload

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"
)

// A pair of files is changed one file at a time, and then deleted.
func TestValue(t *testing.T) {
	dir := t.TempDir()
	one, two := filepath.Join(dir, "one"), filepath.Join(dir, "two")
	clock := time.Now()
	write := func(name, text string) {
		t.Helper()
		clock = clock.Add(time.Second) // two writes within a tick of the file system's clock are one to it
		if err := errors.Join(os.WriteFile(name, []byte(text), 0o600), os.Chtimes(name, clock, clock)); err != nil {
			t.Fatal(err)
		}
	}
	write(one, "a")
	write(two, "a")
	loads := 0
	var failures []string
	v, err := New(func() (string, error) {
		loads++
		a, errA := os.ReadFile(one)
		b, errB := os.ReadFile(two)
		if errA != nil || errB != nil {
			return "", errors.New("gone")
		}
		if string(a) != string(b) {
			return "", errors.New(string(a) + string(b))
		}
		return string(a), nil
	}, func(err error) { failures = append(failures, err.Error()) }, one, two)
	if err != nil {
		t.Fatal(err)
	}
	want := func(value string, n int, failed ...string) {
		t.Helper()
		for range 2 {
			if got := v.Get(); got != value {
				t.Errorf("%q, want %q", got, value)
			}
		}
		if loads != n || !slices.Equal(failures, failed) {
			t.Errorf("loaded %d times, failures %q; want %d, %q", loads, failures, n, failed)
		}
	}
	want("a", 1)
	write(one, "b")
	want("a", 3, "ba") // tried at each Get, told once
	write(two, "b")
	want("b", 4, "ba")
	if err := os.Remove(two); err != nil {
		t.Fatal(err)
	}
	want("b", 6, "ba", "gone")
	write(two, "b")
	want("b", 7, "ba", "gone")

	if _, err := New(func() (string, error) { return "", errors.New("no") }, nil); err == nil {
		t.Error("a first load that failed was taken")
	}
}

// What rsync -a, cp -p and NixOS do: other content of the same size and with the same time, in the same file, in one
// that takes its place, or behind a link that is turned.
func TestValue_SameTime(t *testing.T) {
	dir := t.TempDir()
	file, other := filepath.Join(dir, "file"), filepath.Join(dir, "other")
	old := time.Now().Add(-time.Hour)
	write := func(name, text string) {
		t.Helper()
		if err := errors.Join(os.WriteFile(name, []byte(text), 0o600), os.Chtimes(name, old, old)); err != nil {
			t.Fatal(err)
		}
	}
	for want, change := range map[string]func() error{
		"b": func() error { write(file, "b"); return nil },
		"c": func() error { write(other, "c"); return os.Rename(other, file) },
		"d": func() error { write(other, "d"); return errors.Join(os.Remove(file), os.Symlink(other, file)) },
	} {
		if err := os.RemoveAll(file); err != nil {
			t.Fatal(err)
		}
		write(file, "a")
		v, err := New(func() (string, error) {
			b, err := os.ReadFile(file)
			return string(b), err
		}, func(err error) { t.Error(err) }, file)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Millisecond) // the system's clock for files has ticked
		if err := change(); err != nil {
			t.Fatal(err)
		}
		if got := v.Get(); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
