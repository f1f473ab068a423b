package diskscan

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"
)

// This file attributes the files whose names LMCache has hashed. Such a name cannot be turned back into a key, so only
// the index can say whose file it is. A file that no indexed key accounts for may be any tenant's, and is a leftover.

// maxPending bounds hashedFiles.pending.
const maxPending = 100_000

// hashedFiles is what a comparison knows about the files with hashed names.
type hashedFiles struct {
	// empty has the ages of the empty files, by fingerprint.
	empty map[uint64]time.Duration
	// emptyKeys are the indexed keys of those files.
	emptyKeys []emptyFile
	// searched are the indexed keys with a file that a purge is looking for.
	searched keyList
	// pending has, by fingerprint, the unindexed files that are so new that their events may be on their way.
	pending map[uint64]listedFile
	// unattributed counts the files that have become leftovers.
	unattributed int64
}

type listedFile struct {
	name string
	size int64
}

// addHashed records a file of the first listing.
func (c *comparison) addHashed(name string, size int64, age time.Duration) {
	if size > 0 {
		c.files = append(c.files, c.nameSum(name))
		return
	}
	c.others.Empty++ // It is no leftover, because neither its name nor its content reveals anything.
	if len(c.hashed.empty) < maxEmpty {
		c.hashed.empty[c.nameSum(name)] = age
	}
}

// searchHashed adds the files of the searched keys to the results of the purges.
func (c *comparison) searchHashed() error {
	for _, key := range c.hashed.searched.keys {
		c.progress()
		family, hash := c.hashed.searched.read(key)
		size, _, found, err := c.stat(family, hash)
		if err != nil {
			return err
		}
		if found {
			c.searchFile(family, size)
		}
	}
	return nil
}

// addUnindexedHashed handles a file of the second listing that no indexed key accounts for.
func (c *comparison) addUnindexedHashed(name string) error {
	size, age, found, err := c.Directory.Stat(name)
	switch {
	case !found:
	case age < maxWriteTime && len(c.hashed.pending) < maxPending:
		c.hashed.pending[c.nameSum(name)] = listedFile{name, size}
	default:
		c.addUnattributed(listedFile{name, size})
	}
	return err
}

func (c *comparison) addUnattributed(file listedFile) {
	c.hashed.unattributed++
	c.others.addFile(entry{dir: c.Directory, name: file.name}, file.size, 0)
}

// settleHashed gives the events of the pending files time to arrive, and then reads the index again. A busy server
// always has such files.
func (c *comparison) settleHashed(ctx context.Context) error {
	pending := c.hashed.pending
	if len(pending) == 0 {
		return nil
	}
	c.Sleep(reportDelay)
	err := c.Cluster.ReadIndex(func(Target) {}, func(g *Group) {
		c.progress()
		names := namesOf(g.Family)
		for _, hash := range g.Hashes {
			if !names.isHashed(hash) {
				continue
			}
			sum := c.nameSum(names.fileName(hash))
			if file, isPending := pending[sum]; isPending {
				delete(pending, sum)
				c.searchFile(g.Family, file.size)
			}
		}
	})
	if err != nil {
		return err
	}
	byName := func(a, b listedFile) int { return strings.Compare(a.name, b.name) }
	for _, file := range slices.SortedFunc(maps.Values(pending), byName) {
		c.progress()
		if _, _, found, err := c.Directory.Stat(file.name); found || err != nil {
			c.addUnattributed(file)
		}
	}
	return ctx.Err()
}
