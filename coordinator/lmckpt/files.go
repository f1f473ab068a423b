package lmckpt

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Paths holds the locations of LMCache's two state files. An empty path means that the file is not configured. A
// configured file need not exist.
type Paths struct{ Checkpoint, Metadata string }

// AnyExists reports whether at least one of the two files exists.
func (p Paths) AnyExists() bool { return exists(p.Checkpoint) || exists(p.Metadata) }

// exists reports whether path names a file. A file that cannot be examined counts as existing, so that reading it
// reports the error.
func exists(path string) bool {
	if path == "" {
		return false
	}
	_, err := os.Stat(path)
	return !errors.Is(err, os.ErrNotExist)
}

// CheckMissing returns a *FileError if a configured file is missing and the path looks like a mistake: its
// directory does not exist or contains other files. An empty directory is accepted, because that is the normal
// state before the first start of LMCache's coordinator.
func (p Paths) CheckMissing() error {
	for _, path := range []string{p.Checkpoint, p.Metadata} {
		if path == "" || exists(path) {
			continue
		}
		siblings, err := os.ReadDir(filepath.Dir(path))
		if err != nil || slices.ContainsFunc(siblings, func(f os.DirEntry) bool { return f.Type().IsRegular() }) {
			return &FileError{Path: path, Err: os.ErrNotExist}
		}
	}
	return nil
}

// FileError reports that the file at Path is missing, unreadable or invalid.
type FileError struct {
	Path string
	Err  error
}

func (e *FileError) Error() string {
	return fmt.Sprintf("%s cannot be read: %v; remove this setting to start the cluster without importing the file",
		e.Path, e.Err)
}

func (e *FileError) Unwrap() error { return e.Err }

// Files holds the parsed state files, as Read returns them.
type Files struct {
	checkpoint *Checkpoint
	metadata   *Metadata
	digest     [sha256.Size]byte // hash of stepLayoutVersion and both files, which identifies the import
}

// stepLayoutVersion identifies how this build splits an import into steps, and must change whenever the split does.
// The version is part of Files.digest, so a build never resumes an import whose steps are numbered differently.
const stepLayoutVersion = "3"

// Read parses the files that exist at p. The error is a *FileError. A replica that is forming a new cluster should
// exit on an error, because the import cannot be repeated once the cluster is in use.
func Read(p Paths) (*Files, error) {
	files := &Files{checkpoint: &Checkpoint{}, metadata: &Metadata{DefaultQuota: directory.NoQuota}}
	digest := sha256.New()
	io.WriteString(digest, stepLayoutVersion)
	err := readIfExists(p.Checkpoint, digest, ReadCheckpoint, &files.checkpoint)
	if err == nil {
		err = readIfExists(p.Metadata, digest, ReadMetadata, &files.metadata)
	}
	digest.Sum(files.digest[:0])
	return files, err
}

// readIfExists parses the file at path into result and adds its bytes to digest. A missing file leaves result
// unchanged.
func readIfExists[T any](path string, digest hash.Hash, parse func(io.Reader) (T, error), result *T) error {
	if !exists(path) {
		return nil
	}
	f, err := os.Open(path)
	if err == nil {
		defer f.Close()
		*result, err = parse(io.TeeReader(f, digest))
	}
	if err != nil {
		return &FileError{Path: path, Err: err}
	}
	return nil
}
