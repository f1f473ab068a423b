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

// addEmpty counts an empty chunk file, and decides whether to delete it.
func (c *comparison) addEmpty(e entry, f Family, age time.Duration) {
	if f.Model == probeModel {
		return // Deleting it would confirm another sidecar's directory.
	}
	c.others.Empty++
	switch {
	case c.Delete == nil:
		c.others.addLeftover(e)
	case age < maxWriteTime && !c.isSearched(f): // A network file system may have yet to show its size.
		c.leftEmpty = true
	case len(c.empty) == maxEmpty:
		c.leftEmpty = true
		c.others.addLeftover(e)
	default:
		c.empty = append(c.empty, e)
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
				family, _, _ := c.parse(nil, e.name)
				c.searchFile(family, size)
			case found, err != nil:
				c.others.addLeftover(e)
			default:
				c.result.DeletedEmpty++
			}
		}
	}
}

// stillEmpty returns the keys of the files that have not changed since the listing.
func (c *comparison) stillEmpty(entries []entry) (keys []chunks.Key) {
	for _, e := range entries {
		if size, _, found, _ := e.dir.Stat(e.name); found && size == 0 {
			family, hash, _ := c.parse(nil, e.name)
			keys = append(keys, family.Key(hash))
		}
	}
	return keys
}
