package backup

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/kvctrl/kvctrl/fsm"
)

// Contents is what is in a backup.
type Contents struct {
	Header
	fsm.Contents
}

// Check reads a backup to its end. It returns an error if a byte is damaged or missing.
func Check(r io.Reader) (c Contents, err error) {
	if c.Header, err = ReadHeader(r); err != nil {
		return c, err
	}
	c.Contents, err = fsm.Scan(r)
	return c, err
}

// Copy is Check, and writes what it reads. If that fails, the error is the writer's alone: nothing is wrong with the
// backup.
func Copy(to io.Writer, from io.Reader) (Contents, error) {
	w := &watched{to: to}
	c, err := Check(io.TeeReader(from, w))
	return c, cmp.Or(w.err, err)
}

// watched is a writer that remembers its first error.
type watched struct {
	to  io.Writer
	err error
}

func (w *watched) Write(p []byte) (int, error) {
	n, err := w.to.Write(p)
	w.err = cmp.Or(w.err, err)
	return n, err
}

// partialSuffix ends the names of files that are not complete.
const partialSuffix = ".partial"

// Save writes a backup to a file, and checks it on the way. The file appears under its name when
// it is whole and on disk; until then, and after an error, there is what was there before.
func Save(path string, from io.Reader) (c Contents, err error) {
	dir := filepath.Dir(path)
	f, err := os.CreateTemp(dir, "."+filepath.Base(path)+".*"+partialSuffix)
	if err != nil {
		return c, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, f.Close(), os.Remove(f.Name()))
		}
	}()
	if c, err = Copy(f, from); err != nil {
		return c, err
	}
	if err := f.Sync(); err != nil {
		return c, err
	}
	if err := os.Rename(f.Name(), path); err != nil {
		return c, err
	}
	if err := f.Close(); err != nil {
		return c, fmt.Errorf("%s: %w", path, err)
	}
	d, err := os.Open(dir)
	if err != nil {
		return c, nil // on disk soon
	}
	_ = d.Sync() // some file systems cannot
	return c, d.Close()
}
