package diskscan

import (
	"cmp"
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
	// path is the path that was opened, and resolved is where its links led at the time.
	path, resolved processPath
	opened         fs.FileInfo
}

// Open returns the directory at a path. Below /proc/PID/root, it follows links as that process would.
func Open(path string) (_ Directory, err error) {
	d := &localDirectory{path: parsePath(path)}
	if d.resolved, err = d.path.resolve(); err == nil {
		// The trailing dot fails for anything but a directory that this process may search.
		d.opened, err = os.Stat(d.resolved.join(".").String())
	}
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: d.path.path, Err: cmp.Or(errors.Unwrap(err), err)}
	}
	return d, nil
}

// listBatch is the number of entries that List holds in memory.
const listBatch = 1024

func (d *localDirectory) List(visit func(name string, isFile bool) error) error {
	dir, err := os.Open(d.resolved.String())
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
	if !filepath.IsLocal(name) || filepath.Base(name) != name {
		return 0, 0, false, nil // The index can hold keys that no file is named after.
	}
	file := d.resolved.join(name)
	info, err := os.Lstat(file.String())
	if err == nil && info.Mode()&fs.ModeSymlink != 0 {
		info, err = file.stat()
	}
	if errors.Is(err, fs.ErrNotExist) || err == nil && !info.Mode().IsRegular() {
		return 0, 0, false, nil
	}
	if err != nil {
		return 0, 0, false, err
	}
	return info.Size(), max(time.Since(info.ModTime()), 0), true, nil
}

func (d *localDirectory) Subdirectory(name string) (Directory, error) {
	path := d.resolved.join(name).String()
	if info, err := os.Lstat(path); err != nil || !info.IsDir() {
		return nil, err
	}
	return Open(path)
}

func (d *localDirectory) Check() error {
	resolved, err := d.path.resolve()
	if err != nil {
		return err
	}
	info, err := os.Stat(resolved.String())
	if err == nil && (resolved != d.resolved || !os.SameFile(info, d.opened)) {
		return fmt.Errorf("%s was replaced or unmounted during the scan", d.path.path)
	}
	return err
}
