// Package dirlock prevents a second process from using a directory.
//
// The lock is the kernel's (flock), so it ends with the process that holds it, however that
// ends. The file only says which process holds it.
package dirlock

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// FileName is the name of the lock file in the directory. The file stays after the lock is
// released: removing it would allow two processes to lock two different files.
const FileName = "LOCK"

// HeldError is returned if another process, or another Lock in this one, holds the
// directory.
type HeldError struct {
	Dir string
	PID int // 0 if the holder has not written it
}

func (e *HeldError) Error() string {
	if e.PID == 0 {
		return fmt.Sprintf("directory %q is in use by another process", e.Dir)
	}
	return fmt.Sprintf("directory %q is in use by process %d", e.Dir, e.PID)
}

// Lock is a held directory.
type Lock struct{ file *os.File }

// Acquire locks dir, which must exist, or returns a *HeldError immediately.
func Acquire(dir string) (*Lock, error) {
	f, err := open(dir, os.O_RDWR|os.O_CREATE, unix.LOCK_EX)
	if err != nil {
		return nil, err
	}
	if f.Truncate(0) == nil { // The ID only improves an error message, so a full disk must not prevent the lock.
		_, _ = f.WriteAt([]byte(strconv.Itoa(os.Getpid())+"\n"), 0)
	}
	return &Lock{f}, nil
}

// AcquireShared takes a shared lock on dir for read-only access, and writes nothing to dir. No process can acquire dir
// until release is called. If a process already holds dir, AcquireShared returns a *HeldError.
func AcquireShared(dir string) (release func(), err error) {
	f, err := open(dir, os.O_RDONLY, unix.LOCK_SH)
	if errors.Is(err, os.ErrNotExist) {
		return func() {}, nil
	}
	return func() { f.Close() }, err
}

// open opens the lock file and locks it.
func open(dir string, flags, how int) (*os.File, error) {
	f, err := os.OpenFile(filepath.Join(dir, FileName), flags, 0o600)
	if err != nil {
		return nil, err
	}
	for err = unix.EINTR; errors.Is(err, unix.EINTR); { // by a signal
		err = unix.Flock(int(f.Fd()), how|unix.LOCK_NB)
	}
	switch {
	case err == nil:
		return f, nil
	case errors.Is(err, unix.EWOULDBLOCK):
		err = &HeldError{Dir: dir, PID: holder(f)}
	default:
		err = fmt.Errorf("lock %s: %w", f.Name(), err)
	}
	f.Close()
	return nil, err
}

// Release releases the directory. It may only be called once.
func (l *Lock) Release() error {
	err := l.file.Truncate(0) // so that no error message names a process that is gone
	return errors.Join(err, l.file.Close())
}

func holder(f *os.File) int {
	buf := make([]byte, 32)
	n, _ := f.ReadAt(buf, 0)
	pid, err := strconv.Atoi(strings.TrimSpace(string(buf[:n])))
	if err != nil {
		return 0
	}
	return pid
}
