// Package boltcheck checks a bbolt file before bbolt opens it for writing.
//
// bbolt trusts its file. When it opens a file for writing, it visits every page, and panics on its own goroutine if a
// page is corrupt, which ends the process. Check applies the same conditions on the caller's goroutine and returns an
// error instead. It checks the tree and the keys but not the values, for which bbolt has no checksum.
package boltcheck

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime/debug"
	"time"

	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"golang.org/x/sys/unix"
)

// ErrDamaged is returned for a corrupt file that bbolt must not open. The wrapping error describes the corruption and
// its location.
var ErrDamaged = errors.New("corrupt bbolt file")

// Check checks the bbolt file at path. An empty or missing file is not damaged: bbolt
// creates a new one, so callers that expect data must check that first.
func Check(path string) (err error) {
	info, err := os.Stat(path)
	isEmpty := err == nil && info.Size() == 0
	if errors.Is(err, fs.ErrNotExist) || isEmpty {
		return nil
	}
	if err != nil {
		return err
	}
	var c checker
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("%w: page %d: %v", ErrDamaged, c.currentPage, r)
		}
	}()
	// In read-only mode, bbolt reads only the two meta pages.
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: 2 * time.Second})
	if errors.As(err, new(unix.Errno)) || errors.Is(err, bolterrors.ErrTimeout) {
		return err // A failed system call or another process's lock says nothing about the content.
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	defer db.Close()
	return db.View(func(tx *bbolt.Tx) error {
		if info.Size() < tx.Size() {
			return fmt.Errorf("%w: the file is truncated: it has %d of %d bytes", ErrDamaged, info.Size(), tx.Size())
		}
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		c.data, err = unix.Mmap(int(file.Fd()), 0, int(tx.Size()), unix.PROT_READ, unix.MAP_SHARED)
		if err != nil {
			return err
		}
		defer unix.Munmap(c.data)
		// Disable readahead, because the check skips the contents of large values.
		_ = unix.Madvise(c.data, unix.MADV_RANDOM)
		c.pageSize = uint64(db.Info().PageSize)
		c.seen = map[uint64]bool{0: true, 1: true} // the two meta pages
		c.checkTree(uint64(tx.Cursor().Bucket().Root()), nil, nil)
		c.checkFreelist(uint64(tx.ID()) % 2) // transactions alternate between the two meta pages
		return nil
	})
}
