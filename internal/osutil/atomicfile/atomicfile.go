// Package atomicfile replaces files so that a crash leaves either the old or the new content.
package atomicfile

import (
	"errors"
	"os"
	"path/filepath"
)

// TempSuffix is the suffix of Write's temporary file, which a crash can leave behind.
const TempSuffix = ".new"

// Write durably replaces the file at path with one that only its owner can access. Writes to the same path must not
// overlap.
func Write(path string, content []byte) error {
	temp, err := os.OpenFile(path+TempSuffix, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	if _, err := temp.Write(content); err != nil {
		return errors.Join(err, Discard(temp))
	}
	if err := Commit(temp, path); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// Commit syncs and closes a temporary file, and renames it to path. If that fails, it removes the temporary file. The
// new name is durable only after SyncDir.
func Commit(temp *os.File, path string) error {
	err := errors.Join(temp.Sync(), temp.Close())
	if err == nil {
		err = os.Rename(temp.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(temp.Name()))
	}
	return nil
}

// Discard closes and removes a temporary file.
func Discard(temp *os.File) error { return errors.Join(temp.Close(), os.Remove(temp.Name())) }

// SyncDir makes the creation, renaming and removal of a directory's entries durable.
func SyncDir(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
