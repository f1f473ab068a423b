package diskscan

import (
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// probeModel is the model in the name of a probe file.
const probeModel = "kvctrl-probe"

// Probe reports whether a server uses the directory at a path. It creates an empty file that is named like a random
// chunk, and asks the server to delete that chunk. This needs neither the server's process nor any of its files, so it
// works for the sidecar of an idle server. A result of false proves nothing: the directory may be read-only.
func Probe(path string, deleteKeys func([]chunks.Key) error) bool {
	if parsePath(path).root != "" {
		return false // A write through /proc would bypass this process's read-only mounts.
	}
	dir, err := Open(path)
	if err != nil {
		return false
	}
	key := chunks.Key{Model: probeModel, Hash: make([]byte, 32)}
	_, _ = rand.Read(key.Hash) // It never fails.
	name := filepath.Join(path, FileName(key))
	file, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return false
	}
	if err = file.Close(); err == nil {
		err = deleteKeys([]chunks.Key{key})
	}
	wasDeleted := errors.Is(os.Remove(name), fs.ErrNotExist)
	return wasDeleted && err == nil && dir.Check() == nil
}
