package diskscan

import (
	"context"
	"hash/maphash"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file finds the differences between a directory and the index. It keeps 9 bytes for each file, and about 40 for
// each difference.

// maxUnlisted bounds comparison.unlisted.
const maxUnlisted = 10_000

// comparison holds the differences between a directory and the index of its pool.
type comparison struct {
	target Target
	seed   maphash.Seed

	// files has the sorted fingerprints of the directory's keys, and isIndexed says which of them the index has.
	files     []uint64
	isIndexed []bool
	// patterns caches the result of parsePattern, and spellings has the encodings of tags that the directory uses.
	patterns  map[pattern]parsedPattern
	spellings map[chunks.Tags][]string

	temporary, foreign, unknownTags int64
	// indexed counts the pool's keys, and current those that the server's running process has stored.
	indexed, current tally
	// unlisted has the fingerprints of some current keys that the first listing lacks. They may be newer than it.
	unlisted map[uint64]bool

	unindexed, missing keyList
}

// tally counts indexed keys, and how many of them have a file.
type tally struct{ keys, present int64 }

func (t *tally) add(present bool) {
	t.keys++
	if present {
		t.present++
	}
}

func (t tally) hasMost() bool      { return 2*t.present > t.keys }
func (t tally) hasNearlyAll() bool { return 10*t.present >= 9*t.keys }

// hasMostlyNewFiles reports whether the directory looks like a disk that was emptied while the server ran: the running
// process has stored most of its files. In a shared pool, the other servers' files count too.
func (c *comparison) hasMostlyNewFiles() bool {
	known := c.current.present
	if c.target.Shared {
		known = max(known, c.indexed.present)
	}
	return c.current.present > 0 && 2*known > int64(len(c.files))
}

type parsedPattern struct {
	family Family
	kind   nameKind
	sum    uint64 // familySum
}

// keyList is a compact list of keys.
type keyList struct {
	families []Family
	indexOf  map[Family]uint32
	pages    [][]byte // concatenated hashes; a page never grows, so that a long list is never copied
	keys     []listedKey
}

type listedKey struct {
	family uint32
	page   uint16
	width  uint8
	offset uint32
}

const hashPageBytes = 1 << 20

func (l *keyList) add(f Family, hash []byte) {
	index, known := l.indexOf[f]
	if !known {
		if l.indexOf == nil {
			l.indexOf = map[Family]uint32{}
		}
		index = uint32(len(l.families))
		l.indexOf[f] = index
		l.families = append(l.families, f)
	}
	last := len(l.pages) - 1
	if last < 0 || len(l.pages[last])+len(hash) > hashPageBytes {
		l.pages = append(l.pages, nil)
		last++
	}
	key := listedKey{family: index, page: uint16(last), width: uint8(len(hash)), offset: uint32(len(l.pages[last]))}
	l.keys = append(l.keys, key)
	l.pages[last] = append(l.pages[last], hash...)
}

func (l *keyList) at(i int) (Family, Hash) {
	key := l.keys[i]
	return l.families[key.family], l.pages[key.page][key.offset:][:key.width]
}

// compare lists the directory, reads the index, and lists the directory again if the two differ. The second listing
// finds the names of the unindexed files, which the first does not keep.
func (s *Scan) compare(ctx context.Context) (*comparison, error) {
	c := &comparison{
		seed: maphash.MakeSeed(), patterns: map[pattern]parsedPattern{}, spellings: map[chunks.Tags][]string{},
	}
	// The target must be older than the listing, which misses the changes whose events are lost after it.
	if err := s.Cluster.ReadIndex(func(target Target) { c.target = target }, nil); err != nil {
		return nil, err
	}
	err := c.list(ctx, s.Directory, func(_ Family, _ []byte, sum uint64) { c.files = append(c.files, sum) })
	if err != nil {
		return nil, err
	}
	slices.Sort(c.files)
	c.files = slices.Compact(c.files)

	err = s.Cluster.ReadIndex(func(Target) {
		c.indexed, c.current, c.missing, c.unlisted = tally{}, tally{}, keyList{}, map[uint64]bool{}
		c.isIndexed = make([]bool, len(c.files))
	}, c.addIndexed)
	if err != nil || c.indexed.present == int64(len(c.files)) && len(c.missing.keys) == 0 {
		return c, err
	}
	return c, c.list(ctx, s.Directory, func(f Family, hash []byte, sum uint64) {
		if i, listed := slices.BinarySearch(c.files, sum); listed && !c.isIndexed[i] {
			c.unindexed.add(f, hash)
		} else if c.unlisted[sum] {
			delete(c.unlisted, sum)
			c.current.present++
		}
	})
}

// list calls visit with the key and the fingerprint of each chunk file, and counts the other entries.
func (c *comparison) list(ctx context.Context, dir Directory, visit func(f Family, hash []byte, sum uint64)) error {
	c.temporary, c.foreign, c.unknownTags = 0, 0, 0
	var buffer [chunks.MaxHash]byte
	return dir.List(func(name string, isFile bool) error {
		var parsed parsedPattern
		p, hash, ok := splitName(buffer[:0], name)
		switch {
		case isFile && ok:
			parsed = c.parse(p)
		case isFile && strings.HasSuffix(name, temporarySuffix):
			parsed.kind = temporaryName
		}
		switch parsed.kind {
		case chunkName:
			visit(parsed.family, hash, c.fingerprint(parsed.sum, hash))
		case temporaryName:
			c.temporary++
		case unknownTags:
			c.unknownTags++
		default:
			c.foreign++
		}
		return ctx.Err()
	})
}

func (c *comparison) parse(p pattern) parsedPattern {
	parsed, known := c.patterns[p]
	if known {
		return parsed
	}
	var encodedTags string
	parsed.family, encodedTags, parsed.kind = parsePattern(p)
	if parsed.kind != chunkName {
		return parsed
	}
	parsed.sum = c.familySum(parsed.family)
	c.patterns[p] = parsed
	if tags := parsed.family.Tags; !slices.Contains(c.spellings[tags], encodedTags) {
		c.spellings[tags] = append(c.spellings[tags], encodedTags)
	}
	return parsed
}

// familySum hashes a family as its files name it. A model whose name contains "-SEP-" has the same files as one with a
// slash in that place.
func (c *comparison) familySum(f Family) uint64 {
	f.Model = strings.ReplaceAll(f.Model, "/", slashInName)
	return maphash.Comparable(c.seed, f)
}

func (c *comparison) fingerprint(familySum uint64, hash []byte) uint64 {
	return familySum ^ maphash.Bytes(c.seed, hash)
}

// addIndexed looks up indexed keys in the listing.
func (c *comparison) addIndexed(g *Group) {
	familySum := c.familySum(g.Family)
	for _, hash := range g.Hashes {
		sum := c.fingerprint(familySum, hash)
		i, present := slices.BinarySearch(c.files, sum)
		switch {
		case present:
			c.isIndexed[i] = true
		case g.Tags != "" && c.unknownTags > 0: // One of those files may be this key's.
			continue
		default:
			c.missing.add(g.Family, hash)
			if g.Current && len(c.unlisted) < maxUnlisted {
				c.unlisted[sum] = true
			}
		}
		c.indexed.add(present)
		if g.Current {
			c.current.add(present)
		}
	}
}

// patternsOf returns the patterns under which the directory could have a family's files.
func (c *comparison) patternsOf(f Family) (patterns []pattern) {
	for _, encodedTags := range c.spellings[f.Tags] {
		patterns = append(patterns, patternOf(f, encodedTags))
	}
	if patterns == nil {
		patterns = append(patterns, patternOf(f, encodeTags(f.Tags)))
	}
	return patterns
}
