package prefixstore

import (
	"bytes"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

const simPageSize = 64 << 10

// diskImage is the content of a simFile. Pages are immutable, so images share them.
type diskImage struct {
	pages map[int64][]byte
	size  int64
}

func (d diskImage) clone() diskImage {
	pages := map[int64][]byte{}
	maps.Copy(pages, d.pages)
	return diskImage{pages, d.size}
}

// simFile is a fileHandle in memory that knows which of its content is synced. It is not safe for concurrent use.
type simFile struct {
	fs.FileInfo
	current, synced diskImage
	// changed is called after each write, truncation and sync.
	changed func(step string)
}

func (f *simFile) Stat() (fs.FileInfo, error) { return f, nil }
func (f *simFile) Size() int64                { return f.current.size }
func (f *simFile) Close() error               { return nil }

func (f *simFile) ReadAt(p []byte, offset int64) (n int, err error) {
	if offset+int64(len(p)) > f.current.size {
		p, err = p[:max(f.current.size-offset, 0)], io.EOF
	}
	clear(p)
	for n < len(p) {
		at := offset + int64(n)
		if page := f.current.pages[at/simPageSize]; page != nil {
			copy(p[n:], page[at%simPageSize:])
		}
		n = min(n+int(simPageSize-at%simPageSize), len(p))
	}
	return n, err
}

func (f *simFile) WriteAt(p []byte, offset int64) (n int, err error) {
	for n < len(p) {
		at, page := offset+int64(n), make([]byte, simPageSize)
		copy(page, f.current.pages[at/simPageSize])
		n += copy(page[at%simPageSize:], p[n:])
		f.current.pages[at/simPageSize] = page
	}
	f.current.size = max(f.current.size, offset+int64(n))
	f.changed("write")
	return n, nil
}

func (f *simFile) Truncate(size int64) error {
	maps.DeleteFunc(f.current.pages, func(page int64, _ []byte) bool { return page*simPageSize >= size })
	f.current.size = size
	f.changed("truncate")
	return nil
}

func (f *simFile) Sync() error {
	f.synced = f.current.clone()
	f.changed("sync")
	return nil
}

// afterCrash returns the content after a crash in which each unsynced page, and the file's size, reach the disk with
// the given probability.
func (f *simFile) afterCrash(random *rand.Rand, survival float64) diskImage {
	image := f.synced.clone()
	for page := range max(f.current.size, f.synced.size) / simPageSize {
		if random.Float64() < survival {
			image.pages[page] = f.current.pages[page]
		}
	}
	if random.Float64() < survival {
		image.size = f.current.size
	}
	return image
}

// openOnSimFile returns a recovered store on a simFile. The store has no writer goroutine.
func openOnSimFile(t *testing.T, dir string, file *simFile) *Store {
	s := New(Options{FreeSpace: func(string) (int64, error) { return 1 << 40, nil }})
	s.opts.Path, s.opts.Durable = filepath.Join(dir, "prefixes.dat"), true
	s.openFile = func(string, int) (fileHandle, error) { return file, nil }
	testutil.Must(t, s.Recover(dir))
	return s
}

// crashScenario runs a store through a random history, and simulates crashes after every change to its files.
type crashScenario struct {
	t      *testing.T
	random *rand.Rand
	dir    string
	file   *simFile
	store  *Store
	log    []Chunk // every acknowledged chunk, in order
	inUse  [][]Chunk
	// snapshots maps the directory of each retained snapshot to the length of the log that it covers.
	snapshots map[string]int
	taken     int
	steps     map[string]int
}

// restart returns the store of a replica that starts from the given file content and snapshot, and replays its log.
func (c *crashScenario) restart(image diskImage, snapshot string) (*Store, *simFile) {
	file := &simFile{current: image, synced: image.clone(), changed: func(string) {}}
	s := openOnSimFile(c.t, c.dir, file)
	if snapshot != "" {
		testutil.Must(c.t, s.LoadCheckpoint(snapshot))
		s.ImportDone()
	}
	putAll(s, c.log[c.snapshots[snapshot]:])
	return s, file
}

// crash checks that the replica recovers from each retained snapshot after a kill or a loss of power.
func (c *crashScenario) crash(step string) {
	c.steps[step]++
	snapshots := slices.Sorted(maps.Keys(c.snapshots))
	if len(snapshots) == 0 {
		snapshots = []string{""}
	}
	want := slices.Concat(c.inUse...)
	for _, survival := range []float64{1, 0.5, 0} {
		for _, snapshot := range snapshots {
			s, _ := c.restart(c.file.afterCrash(c.random, survival), snapshot)
			if got := countIntact(s, want); got != len(want) {
				c.t.Fatalf("crash after %s %d with %v of the unsynced pages, restart from %q: got %d of %d chunks",
					step, c.steps[step], survival, filepath.Base(snapshot), got, len(want))
			}
		}
	}
}

// churn stores prompts, evicts random ones, and lets the writer and the garbage collector take some steps.
func (c *crashScenario) churn(prompts int) {
	for range prompts {
		var prompt []Chunk
		var parent []byte
		for i := range 3 {
			hash := fmt.Appendf(nil, "chunk %08d", len(c.log)+i)
			packed := bytes.Repeat(hash[2:], 100+c.random.IntN(200))
			prompt = append(prompt, Chunk{Hash: hash, Packed: packed, Width: 4, Parent: parent, ParentKnown: true})
			parent = hash
		}
		putAll(c.store, prompt)
		c.log = append(c.log, prompt...)
		if len(c.inUse) < 200 {
			c.inUse = append(c.inUse, prompt)
		} else {
			c.inUse[c.random.IntN(len(c.inUse))] = prompt
		}
	}
	for range c.random.IntN(4) {
		_, err := c.store.writeNext()
		testutil.Must(c.t, err)
	}
	if c.random.IntN(2) == 0 {
		collectFully(c.store, slices.Concat(c.inUse...))
	}
}

// writerFunc adapts a function to io.Writer.
type writerFunc func(p []byte) (int, error)

func (w writerFunc) Write(p []byte) (int, error) { return w(p) }

// snapshot takes a snapshot while the churn continues, and then deletes all but the newest keep snapshots.
func (c *crashScenario) snapshot(keep int) {
	c.taken++
	snapshot, covered := filepath.Join(c.dir, fmt.Sprintf("%03d", c.taken)), len(c.log)
	takeSnapshot(c.t, c.store, snapshot, func() { c.churn(25) })
	c.snapshots[snapshot] = covered
	c.crash("snapshot")
	for _, old := range slices.Sorted(maps.Keys(c.snapshots))[:max(len(c.snapshots)-keep, 0)] {
		testutil.Must(c.t, os.RemoveAll(old))
		delete(c.snapshots, old)
	}
	c.store.Prune()
}

//test:tier gate
func TestCrashAtAnyStepLosesNoTokenIDs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &crashScenario{t: t, random: seeded(), dir: t.TempDir(), snapshots: map[string]int{},
			steps: map[string]int{}}
		c.store, c.file = c.restart(diskImage{}.clone(), "")
		c.file.changed = c.crash
		for round := range 12 {
			c.churn(120)
			c.snapshot(2)
			c.churn(60)
			switch round {
			case 3, 8: // The history continues on what a loss of power has left.
				newest := slices.Max(slices.Collect(maps.Keys(c.snapshots)))
				c.store, c.file = c.restart(c.file.afterCrash(c.random, 0.5), newest)
				c.file.changed = c.crash
			case 6:
				testutil.Must(t, c.store.Erase(t.Context(), hashesOf(slices.Concat(c.inUse...))))
				c.snapshot(1)
				wipes := 0
				c.file.changed = func(string) {
					wipes++
					if wipes%16 == 1 {
						c.crash("wipe")
					}
				}
				testutil.Must(t, c.store.Wipe(t.Context()))
				c.file.changed = c.crash
			}
		}
		for _, step := range []string{"write", "truncate", "sync", "snapshot", "wipe"} {
			if c.steps[step] == 0 {
				t.Errorf("got crashes after %v, want one after %s", c.steps, step)
			}
		}
		if written := int64(c.steps["write"]) * segmentSize; c.file.Size() > written/2 {
			t.Errorf("got a file of %d bytes after writing %d, want slots to be reused", c.file.Size(), written)
		}
		t.Log(c.steps)
	})
}
