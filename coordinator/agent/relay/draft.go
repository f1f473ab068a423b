package relay

import (
	"bytes"
	"errors"
	"io"
	"os"

	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// draft receives a compressed body before it is queued. It writes to a partial file, and keeps a copy in memory for as
// long as the spool's budget allows. A write succeeds while either of them is intact.
type draft struct {
	spool *spool
	size  int64 // bytes that the draft has added to spool.usedBytes
	err   error // of the last write

	file    *os.File
	guard   io.Writer // of file
	diskErr error

	memory      [][]byte
	memoryBytes int64 // less than size once the copy has been dropped
}

func (s *spool) newDraft() *draft {
	d := &draft{spool: s}
	d.file, d.diskErr = s.createPartial(s.diskReserve)
	if d.diskErr == nil {
		d.guard = &diskspace.Guard{Writer: d.file, Path: s.dir, Reserve: s.diskReserve}
	}
	return d
}

func (d *draft) Write(p []byte) (int, error) {
	n := int64(len(p))
	if d.isInMemory() {
		d.memory = append(d.memory, bytes.Clone(p))
		d.memoryBytes += n
		if d.spool.memoryBytes.Add(n) > d.spool.maxMemoryBytes {
			d.dropMemory()
		}
	}
	d.size += n
	fits := d.spool.reserve(n)
	if !fits {
		d.err = errFull
		return 0, d.err
	}
	if d.diskErr == nil {
		_, d.diskErr = d.guard.Write(p)
	}
	if d.diskErr != nil && !d.isInMemory() {
		d.err = d.diskErr
		return 0, d.err
	}
	return len(p), nil
}

func (d *draft) isInMemory() bool { return d.memoryBytes == d.size }

func (d *draft) dropMemory() {
	d.spool.memoryBytes.Add(-d.memoryBytes)
	d.memory = nil
	d.memoryBytes = 0
}

func (d *draft) dropFile() {
	if d.file != nil {
		d.file.Close()
		os.Remove(d.file.Name())
	}
}

// discard releases everything that the draft holds.
func (d *draft) discard() {
	d.dropFile()
	d.dropMemory()
	d.spool.reserve(-d.size)
}

// createPartial creates the file for a new entry, if more than reserve bytes are free.
func (s *spool) createPartial(reserve int64) (*os.File, error) {
	if err := diskspace.Check(s.dir, 0, reserve); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(s.dir, 0o700); err != nil { // The disk may have been full at the start.
		return nil, err
	}
	return os.CreateTemp(s.dir, "*"+partialSuffix)
}

// commit closes a partial file, and makes it the durable entry at path.
func (s *spool) commit(f *os.File, path string) error {
	if err := atomicfile.Commit(f, path); err != nil {
		return err
	}
	err := atomicfile.SyncDir(s.dir)
	if err != nil {
		os.Remove(path) // If this fails, the body is delivered again after a restart.
	}
	return err
}

// persist writes an entry that is only in memory to disk. It may use the disk's reserve, as a last resort.
func (s *spool) persist(entry spoolEntry) error {
	f, err := s.createPartial(0)
	if err != nil {
		return err
	}
	if _, err := f.Write(entry.memory.body); err != nil {
		return errors.Join(err, atomicfile.Discard(f))
	}
	return s.commit(f, entry.path(s.dir))
}
