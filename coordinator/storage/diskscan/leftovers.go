package diskscan

import (
	"context"
	"errors"
	"io/fs"
	"path"
	"regexp"
	"strings"
	"time"
)

// This file counts the entries of a directory that a scan does not index.

const (
	// maxDepth is the number of levels of subdirectories that a scan enters.
	maxDepth = 3
	// maxWriteTime is the age up to which a temporary file may belong to a store that is in progress.
	maxWriteTime = time.Minute
	// settleTime is how long a scan waits for such files to be renamed.
	settleTime = time.Second
	// maxRecent bounds others.recent.
	maxRecent = 1000
	// minChunkBytes is less than the chunk of any real model, even if it is compressed.
	minChunkBytes = 64 << 10
)

var errTooDeep = errors.New("too many levels of subdirectories")

// chunkLikeName matches the separators of a key, the extensions of its files, and anything like a hash.
var chunkLikeName = regexp.MustCompile(`(?s)@.*@|\.(data|tmp)\b|[[:xdigit:]]{16}`)

// Unindexable counts the entries of a directory that the index cannot hold.
type Unindexable struct {
	// Temporary counts the files that LMCache has not finished writing: *.tmp, and chunk files in a subdirectory such
	// as relative_tmp_dir.
	Temporary      int64 `json:"temporary"`
	TemporaryBytes int64 `json:"temporary_bytes"`
	// Empty counts the chunk files without data, as a power loss leaves them.
	Empty int64 `json:"empty"`
	// Unparsable counts the *.data files whose keys are unknown.
	Unparsable      int64 `json:"unparsable"`
	UnparsableBytes int64 `json:"unparsable_bytes"`
	// Foreign counts all other entries of the directory itself.
	Foreign      int64 `json:"foreign"`
	ForeignBytes int64 `json:"foreign_bytes"`
	// Leftovers counts those of the files above that may belong to a tenant and will stay until someone deletes them.
	// An unreadable subdirectory counts as one. Leftover is the path of the first, relative to the directory.
	Leftovers int64  `json:"leftovers"`
	Leftover  string `json:"first_leftover,omitempty"`
}

// others collects the unindexable entries during a listing.
type others struct {
	Unindexable
	// unknownTags is true if a file has tags in an unknown encoding.
	unknownTags bool
	// chunksIn is the first subdirectory with the file of a chunk, or "".
	chunksIn string
	// unknown counts the files that could be chunks in another layout, and unknownFile is the path of one.
	// hasKeyNames is true if some of them are named like keys.
	unknown     int64
	unknownFile string
	hasKeyNames bool
	// recent holds the temporary files that may still be being written.
	recent     []entry
	onLeftover func(entry)
}

// entry is an entry of the scanned directory, or of one below it.
type entry struct {
	dir Directory
	// parent is the path of dir relative to the scanned directory, and "" for that directory itself.
	parent, name string
}

func (e entry) path() string { return path.Join(e.parent, e.name) }

// hasKeyName reports whether a name has the separators of a key. It also accepts names from later LMCache versions.
func (e entry) hasKeyName() bool { return strings.Count(e.name, "@") >= 2 }

// mayBeChunk is false only if both the name and the size of a file rule out that it holds a chunk.
func (e entry) mayBeChunk(size int64) bool {
	return size >= minChunkBytes || chunkLikeName.MatchString(e.name)
}

func (o *others) addLeftover(e entry) {
	o.Leftovers++
	if o.Leftovers == 1 {
		o.Leftover = e.path()
	}
	o.onLeftover(e)
}

func (o *others) addUnknown(e entry) {
	if strings.HasSuffix(e.name, temporarySuffix) {
		return
	}
	o.unknown++
	if !o.hasKeyNames {
		o.unknownFile = e.path()
		o.hasKeyNames = e.hasKeyName()
	}
}

// addFile counts a file that is not indexed.
func (o *others) addFile(e entry, size int64, age time.Duration) {
	o.addUnknown(e)
	isData := strings.HasSuffix(e.name, dataSuffix)
	nested := e.parent != ""
	switch {
	case nested && !chunkLikeName.MatchString(e.name): // Only its subdirectory is counted.
	case nested, strings.HasSuffix(e.name, temporarySuffix):
		o.addTemporary(e, size, age)
		if isData && o.chunksIn == "" {
			o.chunksIn = e.parent
		}
		return
	case isData:
		o.Unparsable++
		o.UnparsableBytes += size
	default:
		o.Foreign++
		o.ForeignBytes += size
	}
	if e.mayBeChunk(size) {
		o.addLeftover(e)
	}
}

func (o *others) addTemporary(e entry, size int64, age time.Duration) {
	o.Temporary++
	o.TemporaryBytes += size
	if age < maxWriteTime && len(o.recent) < maxRecent {
		o.recent = append(o.recent, e)
	} else {
		o.addLeftover(e)
	}
}

// addSubdirectory counts the files below an entry that is not a file. A directory that it cannot search is a leftover.
func (o *others) addSubdirectory(ctx context.Context, e entry) error {
	relative := e.path()
	if relative == "lost+found" {
		return nil
	}
	dir, err := e.dir.Subdirectory(e.name)
	if dir != nil {
		err = dir.List(func(name string, isFile bool) error {
			if strings.Count(relative, "/") >= maxDepth {
				return errTooDeep
			}
			child := entry{dir: dir, parent: relative, name: name}
			if !isFile {
				return o.addSubdirectory(ctx, child)
			}
			size, age, found, err := dir.Stat(name)
			if found {
				o.addFile(child, size, age)
			}
			return errors.Join(err, ctx.Err())
		})
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		o.addLeftover(e)
	}
	return ctx.Err()
}

// settle counts the recent temporary files that outlast a pause as leftovers.
func (o *others) settle(sleep func(time.Duration)) {
	if len(o.recent) > 0 {
		sleep(settleTime)
	}
	for _, e := range o.recent {
		if _, _, found, err := e.dir.Stat(e.name); found || err != nil {
			o.addLeftover(e)
		}
	}
}
