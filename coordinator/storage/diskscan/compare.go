package diskscan

import (
	"cmp"
	"context"
	"hash/maphash"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file finds the differences between a directory and the index. It keeps 9 bytes for each file, and for each
// difference its hash, its salt and 16 bytes more.

const (
	// maxUnlisted bounds comparison.unlisted.
	maxUnlisted = 10_000
	// maxPatterns bounds comparison.patterns.
	maxPatterns = 10_000
)

// comparison holds the differences between a directory and the index of its pool.
type comparison struct {
	*Scan
	target   Target
	location Location
	store    StoreID
	// wasConfirmed is true if an earlier scan has confirmed the same store, or the directory for the same processes.
	wasConfirmed bool
	seed         maphash.Seed

	// files has the sorted fingerprints of the directory's keys, and isIndexed says which of them the index has.
	files     []uint64
	isIndexed []bool
	others    others
	// empty holds the empty files to delete.
	empty  []emptyFile
	hashed hashedFiles
	// patterns caches the results of parsePattern for patterns without a salt.
	patterns map[pattern]parsedPattern
	// spellings has the encodings of tags in the directory that differ from the result of encodeTags.
	spellings map[chunks.Tags][]string

	// indexed counts the pool's keys, and reported those that a server has reported. Of these, own counts the scanned
	// server's, and current those of its running process.
	indexed, reported, own, current tally
	// newest counts the scanned server's sample.
	newest tally
	// unlisted has the fingerprints of some current keys that the first listing lacks. They may be newer than it.
	unlisted map[uint64]bool

	unindexed, missing keyList
}

type parsedPattern struct {
	family Family
	kind   nameKind
}

// compare lists the directory, reads the index, and lists the directory again if the two differ. The second listing
// finds the names of the unindexed files, which the first does not keep.
func (s *Scan) compare(ctx context.Context) (*comparison, error) {
	c := &comparison{
		Scan: s, seed: maphash.MakeSeed(),
		patterns: map[pattern]parsedPattern{}, spellings: map[chunks.Tags][]string{},
		hashed: hashedFiles{empty: map[uint64]time.Duration{}, pending: map[uint64]listedFile{}},
	}
	s.results = make([]SearchResult, len(s.searches))
	c.others.onLeftover = c.searchLeftover
	// The target must be older than the listing, which misses the changes whose events are lost after it.
	var err error
	if c.target, err = s.readTarget(ctx); err != nil {
		return nil, err
	}
	s.result.Adapter = c.target.Adapter
	if c.store, err = s.Directory.StoreID(); err != nil {
		return nil, err
	}
	sameProcesses := s.confirmed != nil && s.confirmed.processes == c.target.Processes
	c.wasConfirmed = c.hasConfirmedID() || sameProcesses
	if s.Locate != nil {
		c.location = s.Locate(c.target)
	}
	if err := s.announceStore(ctx, c); err != nil {
		return nil, err
	}
	s.scanned = c.target
	if err := c.listFiles(ctx); err != nil {
		return nil, err
	}
	err = s.Cluster.ReadIndex(func(Target) {
		c.indexed = tally{}
		c.reported = tally{}
		c.own = tally{}
		c.current = tally{}
		c.missing = keyList{}
		c.unlisted = map[uint64]bool{}
		c.isIndexed = make([]bool, len(c.files))
		c.hashed.emptyKeys = nil
		c.hashed.searched = keyList{}
	}, c.addIndexed)
	if err != nil {
		return nil, err
	}
	for _, file := range c.hashed.emptyKeys {
		c.chooseEmpty(file)
	}
	if err := c.searchHashed(); err != nil {
		return nil, err
	}
	if !slices.Contains(c.isIndexed, false) && len(c.missing.keys) == 0 {
		return c, nil
	}
	if err := c.listUnindexed(ctx); err != nil {
		return nil, err
	}
	return c, c.settleHashed(ctx)
}

// listFiles records the fingerprint of each chunk file, and counts the other entries.
func (c *comparison) listFiles(ctx context.Context) error {
	var buffer [chunks.MaxHash]byte
	err := c.Directory.List(func(name string, isFile bool) error {
		c.progress()
		if name == NameFile {
			return nil
		}
		e := entry{dir: c.Directory, name: name}
		if !isFile {
			c.others.Foreign++
			return c.others.addSubdirectory(ctx, e)
		}
		size, age, found, err := c.Directory.Stat(name)
		if !found {
			return err
		}
		switch family, hash, kind := c.parse(buffer[:0], name); {
		case kind == hashedName:
			c.addHashed(name, size, age)
		case kind != chunkName:
			c.others.unknownTags = c.others.unknownTags || kind == unknownTags
			c.others.addFile(e, size, age)
		case size == 0:
			c.addEmpty(emptyFile{entry: e, key: family.Key(slices.Clone(hash)), age: age})
		default:
			c.searchFile(family, size)
			c.files = append(c.files, c.fingerprint(c.familySum(family), hash))
		}
		return ctx.Err()
	})
	slices.Sort(c.files)
	c.files = slices.Compact(c.files)
	return err
}

// listUnindexed records the keys of the listed files that the index lacks.
func (c *comparison) listUnindexed(ctx context.Context) error {
	var buffer [chunks.MaxHash]byte
	return c.Directory.List(func(name string, isFile bool) error {
		c.progress()
		family, hash, kind := c.parse(buffer[:0], name)
		if !isFile || kind != chunkName && kind != hashedName {
			return ctx.Err()
		}
		sum := c.fingerprint(c.familySum(family), hash)
		if kind == hashedName {
			sum = c.nameSum(name)
		}
		if i, listed := slices.BinarySearch(c.files, sum); listed && !c.isIndexed[i] {
			if kind == hashedName {
				return cmp.Or(c.addUnindexedHashed(name), ctx.Err())
			}
			c.unindexed.add(family, hash)
		} else if c.unlisted[sum] {
			delete(c.unlisted, sum)
			c.current.present++
		}
		return ctx.Err()
	})
}

// parse returns the key in a file name. It appends the hash to dst.
func (c *comparison) parse(dst []byte, name string) (f Family, hash []byte, kind nameKind) {
	if isHashedName(name) {
		return f, nil, hashedName
	}
	p, hash, ok := splitName(dst, name)
	if !ok {
		return f, nil, foreignName
	}
	p, salt := p.cutSalt()
	parsed, known := c.patterns[p]
	if !known {
		var encodedTags string
		parsed.family, encodedTags, parsed.kind = parsePattern(p)
		if len(c.patterns) == maxPatterns {
			clear(c.patterns)
		}
		c.patterns[p] = parsed
		tags := parsed.family.Tags
		if tags != "" && encodedTags != encodeTags(tags) && !slices.Contains(c.spellings[tags], encodedTags) {
			c.spellings[tags] = append(c.spellings[tags], encodedTags)
		}
	}
	if !isValidSalt(salt) {
		return f, nil, foreignName
	}
	parsed.family.Salt = salt
	return parsed.family, hash, parsed.kind
}

// familySum hashes a family as its files name it. A model whose name contains "-SEP-" has the same files as one with a
// slash in that place.
func (c *comparison) familySum(f Family) uint64 {
	f.Model = modelInName(f.Model)
	return maphash.Comparable(c.seed, f)
}

func (c *comparison) fingerprint(familySum uint64, hash []byte) uint64 {
	return familySum ^ maphash.Bytes(c.seed, hash)
}

// nameSum returns the fingerprint of a file with a hashed name.
func (c *comparison) nameSum(name string) uint64 { return maphash.String(c.seed, name) }

// addIndexed looks up indexed keys in the listing.
func (c *comparison) addIndexed(g *Group) {
	c.progress()
	familySum := c.familySum(g.Family)
	names := namesOf(g.Family)
	for _, hash := range g.Hashes {
		sum := c.fingerprint(familySum, hash)
		if names.isHashed(hash) {
			name := names.fileName(hash)
			sum = c.nameSum(name)
			if age, isEmpty := c.hashed.empty[sum]; isEmpty {
				file := emptyFile{dir: c.Directory, name: name, key: g.Key(hash), age: age}
				c.hashed.emptyKeys = append(c.hashed.emptyKeys, file)
				if c.mayStillGrow(file) { // Its key could not be indexed again.
					continue
				}
			}
		}
		i, present := slices.BinarySearch(c.files, sum)
		switch {
		case present:
			c.isIndexed[i] = true
			if names.isHashed(hash) && c.isSearched(g.Family) {
				c.hashed.searched.add(g.Family, hash)
			}
		case g.Tags != "" && c.others.unknownTags: // One of those files may be this key's.
			continue
		default:
			c.missing.add(g.Family, hash)
			if g.Current && len(c.unlisted) < maxUnlisted {
				c.unlisted[sum] = true
			}
		}
		c.indexed.add(present)
		if g.Reported {
			c.reported.add(present)
		}
		if g.Own {
			c.own.add(present)
		}
		if g.Current {
			c.current.add(present)
		}
	}
}

// stat looks for the file of a key under each spelling of its tags. An empty file counts as absent, because it would be
// a hit without data.
func (c *comparison) stat(f Family, hash []byte) (size int64, age time.Duration, found bool, err error) {
	for _, encodedTags := range append([]string{encodeTags(f.Tags)}, c.spellings[f.Tags]...) {
		if size, age, found, err = c.Directory.Stat(patternOf(f, encodedTags).fileName(hash)); found || err != nil {
			break
		}
	}
	return size, age, found && size > 0, err
}
