package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	bolterrors "go.etcd.io/bbolt/errors"
)

// Package cluster offers these errors under the same names, and describes them there.
var (
	ErrStore     = errors.New("log store failed")
	ErrDiskSpace = errors.New("not enough disk space")
	ErrDataDir   = errors.New("data directory")
	ErrDamaged   = errors.New("damaged")
)

// ReadError returns the error for a data directory in which the log or another file cannot be read, with advice. It is
// ErrDamaged unless the operating system has refused the access, which says nothing about the file's content.
func ReadError(dir string, cause error) error {
	if advice := rejectionAdvice(cause); advice != "" {
		return DirError(dir, "%w; %s", cause, advice)
	}
	return DirError(dir, "%w: %w; if this replica is one of several, move the directory away and let it join again; "+
		"if it is the only one, restore the directory from a backup", ErrDamaged, cause)
}

// CheckSnapshotAccess returns a ReadError if the operating system refuses to open a file of the directory's snapshots.
func CheckSnapshotAccess(dir string) error {
	return filepath.WalkDir(filepath.Join(dir, SnapshotDir), func(path string, _ fs.DirEntry, err error) error {
		if err == nil {
			var file *os.File
			if file, err = os.Open(path); err == nil {
				err = file.Close()
			}
		}
		if rejectionAdvice(err) != "" {
			return ReadError(dir, fmt.Errorf("a snapshot cannot be read: %w", err))
		}
		return nil
	})
}

// rejectionAdvice returns what to do if err is a refusal of the operating system, and "" if it indicates damage.
func rejectionAdvice(err error) string {
	if errors.Is(err, bolterrors.ErrTimeout) {
		return "another process has locked the file; stop that process"
	}
	var errno syscall.Errno
	if !errors.As(err, &errno) {
		return ""
	}
	switch errno {
	case syscall.EACCES, syscall.EPERM:
		return fmt.Sprintf("make user id %d the owner of the directory and its files (chown -R)", os.Geteuid())
	case syscall.EINVAL, syscall.ENODEV, syscall.ENOSYS, syscall.EOPNOTSUPP, syscall.ENOLCK:
		return "the file system must support shared memory mappings and file locks, which a virtual machine's shared " +
			"folder may not; choose a directory on a local disk with --data-dir"
	case syscall.EMFILE, syscall.ENFILE:
		return "raise the limit of open files (ulimit -n)"
	case syscall.ENOMEM:
		return "raise the limit of virtual memory (ulimit -v), because the log is mapped into memory"
	case syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG:
		return "free disk space, or raise the disk quota or the limit of file sizes (ulimit -f)"
	case syscall.EROFS:
		return "mount the file system for writing"
	}
	return ""
}
