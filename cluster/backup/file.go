package backup

import (
	"cmp"
	"errors"
	"io"
	"os"
	"path/filepath"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// Contents describes a verified backup: its header and a summary of its snapshot.
type Contents struct {
	Header
	fsm.Contents
}

// Check reads a whole backup and verifies its checksums. Check returns an error if the backup is corrupted or
// truncated.
func Check(r io.Reader) (c Contents, err error) {
	if c.Header, err = ReadHeader(r); err != nil {
		return c, err
	}
	c.Contents, err = fsm.Scan(r)
	return c, err
}

// Copy copies a backup from src to dst and verifies it as Check does. If a write fails, Copy returns the write
// error unwrapped, so that a full disk is not reported as a corrupted backup.
func Copy(dst io.Writer, src io.Reader) (Contents, error) {
	w := &errorTrackingWriter{dst: dst}
	c, err := Check(io.TeeReader(src, w))
	return c, cmp.Or(w.err, err)
}

// errorTrackingWriter forwards writes to dst and records the first write error in err.
type errorTrackingWriter struct {
	dst io.Writer
	err error
}

func (w *errorTrackingWriter) Write(p []byte) (int, error) {
	n, err := w.dst.Write(p)
	w.err = cmp.Or(w.err, err)
	return n, err
}

// partialSuffix is the file name suffix of a backup that Save is still writing.
const partialSuffix = ".partial"

// Save verifies the backup in src and writes it atomically to path. A file that already exists at path is replaced
// only after the new backup is complete and synced to disk. Save fails rather than fill a disk that a replica
// may be using.
func Save(path string, src io.Reader) (c Contents, err error) {
	return save(path, src, diskspace.ReserveAt(filepath.Dir(path)))
}

// save is Save with the space that must remain free.
func save(path string, src io.Reader, reserve int64) (c Contents, err error) {
	dir := filepath.Dir(path)
	f, err := os.CreateTemp(dir, "."+filepath.Base(path)+".*"+partialSuffix)
	if err != nil {
		return c, err
	}
	if c, err = Copy(&diskspace.Guard{Writer: f, Path: dir, Reserve: reserve}, src); err != nil {
		return c, errors.Join(err, atomicfile.Discard(f))
	}
	if err := atomicfile.Commit(f, path); err != nil {
		return c, err
	}
	_ = atomicfile.SyncDir(dir) // Some file systems cannot sync a directory, and the backup is complete.
	return c, nil
}
