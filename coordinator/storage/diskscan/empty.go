package diskscan

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file deletes the empty chunk files that a power loss leaves. LMCache neither reads nor overwrites such a file,
// so its chunk could never be stored on that disk again.

const (
	// maxEmpty limits the files that one scan deletes. The next scan continues.
	maxEmpty = 50_000
	// keysPerDelete is the size of a delete request.
	keysPerDelete = 500
)

// emptyFile is an empty file with its key.
type emptyFile struct {
	entry
	key chunks.Key
	age time.Duration
}

// addEmpty counts an empty file whose name shows its key.
func (c *comparison) addEmpty(file emptyFile) {
	if file.key.Model == probeModel {
		return // Deleting it would confirm another sidecar's directory.
	}
	c.others.Empty++
	c.chooseEmpty(file)
}

// mayStillGrow reports whether to leave a file for now, because a network file system may have yet to show its size.
func (c *comparison) mayStillGrow(file emptyFile) bool {
	return file.age < maxWriteTime && !c.isSearched(FamilyOf(file.key))
}

// chooseEmpty decides whether to delete a file.
func (c *comparison) chooseEmpty(file emptyFile) {
	switch {
	case c.Delete == nil:
		c.others.addLeftover(file.entry)
	case c.mayStillGrow(file):
		c.leftEmpty = true
	case len(c.empty) == maxEmpty:
		c.leftEmpty = true
		c.others.addLeftover(file.entry)
	default:
		c.empty = append(c.empty, file)
	}
}

// deleteEmpty has the server delete the chosen files, and counts those that stay as leftovers. The directory must be
// confirmed, because the server could otherwise have data under the same names.
func (c *comparison) deleteEmpty() {
	mayDelete := c.result.Confirmed
	for entries := range slices.Chunk(c.empty, keysPerDelete) {
		c.progress()
		if keys := c.stillEmpty(entries); mayDelete && len(keys) > 0 && c.Delete(keys) != nil {
			mayDelete = false
			c.leftEmpty = true
		}
		for _, e := range entries {
			switch size, _, found, err := e.dir.Stat(e.name); {
			case size > 0: // The chunk has been stored again.
				c.searchFile(FamilyOf(e.key), size)
			case found, err != nil:
				c.others.addLeftover(e.entry)
			default:
				c.result.DeletedEmpty++
			}
		}
	}
}

// stillEmpty returns the keys of the files that have not changed since the listing.
func (c *comparison) stillEmpty(entries []emptyFile) (keys []chunks.Key) {
	for _, e := range entries {
		if size, _, found, _ := e.dir.Stat(e.name); found && size == 0 {
			keys = append(keys, e.key)
		}
	}
	return keys
}
