package setup

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// tree is the cluster's directory, with the changes that have not been written yet. Names are relative to it.
type tree struct {
	dir      string
	lock     *os.File
	writes   []file   // in the order in which they take effect
	removals []string // files, and directories that go if they are empty
	created  []string // directories and temporary files that close removes unless commit has succeeded
}

type file struct {
	name    string
	content []byte
}

// openTree creates the directory if it is missing, and locks it against other runs.
func openTree(dir string) (*tree, error) {
	t := &tree{dir: dir}
	if dir == "" {
		return nil, inputErrorf("the directory's name is empty")
	}
	err := t.mkdir(filepath.Clean(dir))
	if err == nil {
		t.lock, err = os.Open(dir)
	}
	if err != nil {
		t.close()
		return nil, err
	}
	// Any other error means that the file system has no locks.
	if errors.Is(unix.Flock(int(t.lock.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK) {
		t.lock.Close()
		return nil, fmt.Errorf("%s is in use by another kvctrld init", dir)
	}
	return t, nil
}

// close removes what an unsuccessful run has created, and releases the lock.
func (t *tree) close() {
	for _, path := range slices.Backward(t.created) {
		os.Remove(path)
	}
	if t.lock != nil {
		t.lock.Close()
	}
}

func (t *tree) path(name string) string { return filepath.Join(t.dir, name) }

// mkdir creates a directory and its parents.
func (t *tree) mkdir(path string) error {
	info, err := os.Stat(path)
	if err == nil && !info.IsDir() {
		return inputErrorf("%s is not a directory", path)
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := t.mkdir(filepath.Dir(path)); err != nil {
		return err
	}
	if err := os.Mkdir(path, 0o700); err != nil {
		return err
	}
	t.created = append(t.created, path)
	// A target's subdirectories are copied to /etc, where scp resets their mode with every copy.
	if name, _ := filepath.Rel(t.dir, path); filepath.IsLocal(name) && strings.Contains(name, "/") {
		return os.Chmod(path, 0o755)
	}
	return nil
}

// isPublic reports whether other users may read a file. All files that may hold a secret are only for their owner.
func isPublic(path string) bool {
	return filepath.Ext(path) == ".crt" || filepath.Base(path) == "prometheus.yml"
}

// read returns a file's content on disk.
func (t *tree) read(name string) ([]byte, error) { return os.ReadFile(t.path(name)) }

// put schedules a write, unless the file already has this content.
func (t *tree) put(name string, content []byte) {
	if old, err := t.read(name); err != nil || !bytes.Equal(old, content) {
		t.writes = append(t.writes, file{name, content})
	}
}

// remove schedules the removal of files and of empty directories, in this order.
func (t *tree) remove(names ...string) { t.removals = append(t.removals, names...) }

// changes reports whether a write below a directory is scheduled.
func (t *tree) changes(dir string) bool {
	return slices.ContainsFunc(t.writes, func(f file) bool { return strings.HasPrefix(f.name, dir+"/") })
}

// replacement returns the old and the new content of an existing file for which a write is scheduled.
func (t *tree) replacement(name string) (before, after string, found bool) {
	i := slices.IndexFunc(t.writes, func(f file) bool { return f.name == name })
	old, err := t.read(name)
	if i < 0 || err != nil {
		return "", "", false
	}
	return string(old), string(t.writes[i].content), true
}

// replaces reports whether a write to an existing file is scheduled.
func (t *tree) replaces(name string) bool {
	_, _, found := t.replacement(name)
	return found
}

// commit writes all files under temporary names before it renames the first, so that a full or read-only disk leaves
// the directory as it was.
func (t *tree) commit() error {
	staged := make([]string, len(t.writes))
	for i, f := range t.writes {
		var err error
		if staged[i], err = t.stage(f); err != nil {
			return fmt.Errorf("cannot write %s, so nothing was changed: %w", t.path(f.name), err)
		}
	}
	for i, f := range t.writes {
		if err := os.Rename(staged[i], t.path(f.name)); err != nil {
			return err
		}
	}
	t.created = nil
	for _, name := range t.removals {
		// A directory that holds files of the user's stays.
		if err := os.Remove(t.path(name)); err != nil && !errors.Is(err, fs.ErrNotExist) &&
			!errors.Is(err, unix.ENOTEMPTY) {
			return err
		}
	}
	return nil
}

// stage writes f to a temporary file in its directory, and returns the path of that file.
func (t *tree) stage(f file) (string, error) {
	path := t.path(f.name)
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		return "", errors.New("it is a directory")
	}
	if err := t.mkdir(filepath.Dir(path)); err != nil {
		return "", err
	}
	temp, err := os.CreateTemp(filepath.Dir(path), ".init-*")
	if err != nil {
		return "", err
	}
	t.created = append(t.created, temp.Name())
	_, err = temp.Write(f.content)
	if err == nil && isPublic(path) {
		err = temp.Chmod(0o644)
	}
	return temp.Name(), errors.Join(err, temp.Sync(), temp.Close())
}
