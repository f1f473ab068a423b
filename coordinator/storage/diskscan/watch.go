package diskscan

import (
	"io/fs"
	"time"
)

const (
	// minSurvivorAge is the age of a file which shows that its directory has not just been emptied. It allows for an
	// rm that takes a while, beside a server that keeps writing.
	minSurvivorAge = time.Minute
	// maxWatchedEntries limits the search for such a file.
	maxWatchedEntries = 10_000
)

// Watch notices the changes of a directory that no cache event reports. It polls, because inotify sees neither a new
// mount nor the other clients of a share, and it keeps nothing open that would prevent an unmount.
type Watch struct {
	path string
	dir  Directory // nil if it could not be opened
	// sentinel is the name of one chunk file, or "". While that exists, the directory need not be listed.
	sentinel string
	emptied  bool
}

// NewWatch starts watching a path, which need not exist.
func NewWatch(path string) *Watch {
	w := &Watch{path: path}
	if dir, err := Open(path); err == nil {
		w.dir = dir
		w.chooseSentinel()
	}
	return w
}

// Replaced reports whether the directory has appeared, disappeared or become another one, as after a mount.
func (w *Watch) Replaced() bool {
	if w.dir == nil {
		_, err := Open(w.path)
		return err == nil
	}
	return w.dir.Check() != nil && !parsePath(w.path).hasExited()
}

// Emptied reports whether the directory has lost all but its newest files. Call it every few seconds.
func (w *Watch) Emptied() bool {
	switch {
	case w.dir == nil, w.emptied:
	case w.sentinel == "":
		w.chooseSentinel()
	default:
		if _, _, found, err := w.dir.Stat(w.sentinel); !found && err == nil {
			w.emptied = !w.chooseSentinel() && w.dir.Check() == nil
		}
	}
	return w.emptied
}

// chooseSentinel picks a chunk file, and reports whether it has found one of at least minSurvivorAge.
func (w *Watch) chooseSentinel() (isOld bool) {
	w.sentinel = ""
	entries := 0
	_ = w.dir.List(func(name string, _ bool) error { // Scans report an unreadable directory.
		if _, _, isChunk := splitName(nil, name); isChunk {
			if size, age, _, _ := w.dir.Stat(name); size > 0 {
				w.sentinel = name
				isOld = age >= minSurvivorAge
			}
		}
		entries++
		if isOld || entries == maxWatchedEntries {
			return fs.SkipAll
		}
		return nil
	})
	return isOld
}
