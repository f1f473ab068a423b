package diskscan

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"
)

// Directory is the directory of an adapter. A scan only reads it.
type Directory interface {
	// List calls visit for each entry. isFile is true for a regular file, or a link to one.
	List(visit func(name string, isFile bool) error) error
	// Stat returns the size of a file and the time since it was written. found is false if there is no such file.
	Stat(name string) (size int64, age time.Duration, found bool, err error)
	// Subdirectory opens an entry, and returns nil if it is not a directory. It does not follow links.
	Subdirectory(name string) (Directory, error)
	// StoreID returns what identifies the store.
	StoreID() (StoreID, error)
	// Check returns an error if the directory is no longer the one that was opened.
	Check() error
}

// localDirectory is a Directory of this machine.
type localDirectory struct {
	path   string
	opened fs.FileInfo
}

// Open returns the directory at a path.
func Open(path string) (Directory, error) {
	// The trailing dot fails for anything but a directory that this process may search.
	info, err := os.Stat(path + string(filepath.Separator) + ".")
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		pathErr.Op, pathErr.Path = "open", path
		return nil, pathErr
	}
	return &localDirectory{path: path, opened: info}, err
}

// listBatch is the number of entries that List holds in memory.
const listBatch = 1024

func (d *localDirectory) List(visit func(name string, isFile bool) error) error {
	dir, err := os.Open(d.path)
	if err != nil {
		return err
	}
	defer dir.Close()
	for {
		entries, err := dir.ReadDir(listBatch)
		if errors.Is(err, io.EOF) {
			return d.Check()
		}
		if err != nil {
			return err
		}
		for _, entry := range entries {
			isFile := entry.Type().IsRegular()
			if entry.Type()&fs.ModeSymlink != 0 {
				_, _, isFile, _ = d.Stat(entry.Name())
			}
			if err := visit(entry.Name(), isFile); err != nil {
				return err
			}
		}
	}
}

func (d *localDirectory) Stat(name string) (size int64, age time.Duration, found bool, err error) {
	const maxNameBytes = 255
	if len(name) > maxNameBytes || !filepath.IsLocal(name) || filepath.Base(name) != name {
		return 0, 0, false, nil // The index can hold keys that no file is named after.
	}
	info, err := os.Stat(d.path + string(filepath.Separator) + name)
	if errors.Is(err, fs.ErrNotExist) || err == nil && !info.Mode().IsRegular() {
		return 0, 0, false, nil
	}
	if err != nil {
		return 0, 0, false, err
	}
	return info.Size(), max(time.Since(info.ModTime()), 0), true, nil
}

func (d *localDirectory) Subdirectory(name string) (Directory, error) {
	path := d.path + string(filepath.Separator) + name
	if info, err := os.Lstat(path); err != nil || !info.IsDir() {
		return nil, err
	}
	return Open(path)
}

func (d *localDirectory) Check() error {
	info, err := os.Stat(d.path)
	if err == nil && !os.SameFile(info, d.opened) {
		return fmt.Errorf("%s was replaced or unmounted during the scan", d.path)
	}
	return err
}
