package prefixstore

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// countOnDisk returns how many of the chunks have the first bytes of their token IDs in a file below the directory.
func (d *dataDir) countOnDisk(chunks []Chunk) int {
	const length = 24
	wanted, found := map[[length]byte]bool{}, 0
	for _, c := range chunks {
		wanted[[length]byte(c.Packed)] = true
	}
	testutil.Must(d.t, filepath.WalkDir(d.path, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		data, err := os.ReadFile(path)
		for ; len(data) >= length; data = data[1:] {
			if key := [length]byte(data); data[2] == 1 && wanted[key] { // Every token ID has the third byte 1.
				found++
				delete(wanted, key)
			}
		}
		return err
	}))
	return found
}

// erasureVariant selects the circumstances of an erasure.
type erasureVariant struct {
	scrub    bool // The chunks are collected and then scrubbed, instead of being erased.
	fullDisk bool // The disk fills up while the chunks are stored.
	restart  bool // The store restarts from a snapshot before the erasure.
}

func TestErasureLeavesNoTokenIDsInAnyFile(t *testing.T) {
	for name, variant := range map[string]erasureVariant{
		"erase":           {},
		"scrub":           {scrub: true},
		"full disk":       {fullDisk: true},
		"after a restart": {restart: true},
	} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, variant.run) })
	}
}

// storePrompts stores two prompts with a common prefix. It returns the whole first prompt, which is to be kept, and the
// rest of the second, which is to be erased.
func (v erasureVariant) storePrompts(d *dataDir, s *Store) (kept, secret []Chunk) {
	const (
		numAlone = 2800 // These chunks of the secret prompt fill whole slots.
		numMixed = 1400 // These share their segments with as many chunks of the other prompt.
	)
	random := seeded()
	shared := extend(random, nil, 2)
	kept = extend(random, shared, numMixed)
	secret = extend(random, shared, numAlone+numMixed)[len(shared):]
	putAll(s, secret[:numAlone])
	for i := range kept {
		if v.fullDisk && i == 100 {
			synctest.Wait()
			d.free.Store(0)
		}
		s.Put(&kept[i])
		s.Put(&secret[numAlone+i%numMixed])
	}
	synctest.Wait()
	return kept, secret
}

func (v erasureVariant) run(t *testing.T) {
	d := newDataDir(t)
	s := d.start(Options{Memory: 16 << 20}, "")
	kept, secret := v.storePrompts(d, s)
	takeSnapshot(t, s, d.file("old"), nil)
	if got := d.countOnDisk(secret); got != len(secret) {
		t.Fatalf("found %d chunks before the erasure, want %d", got, len(secret))
	}
	if v.restart {
		s = d.start(Options{Memory: 16 << 20}, "old")
	}
	s.IndexFragments(chunkSize)
	transfer, _, err := s.OpenContent(d.file("old"))
	testutil.Must(t, err)
	defer transfer.Close()

	inUse := kept[len(kept)-1:] // The last chunk keeps its ancestors.
	if v.scrub {
		collectFully(s, inUse)
		synctest.Wait()
		testutil.Must(t, s.Scrub(t.Context()))
	} else {
		s.Needs(secret[0].Hash) // This extends the retention period.
		testutil.Must(t, s.Erase(t.Context(), hashesOf(inUse)))
	}

	// The old snapshot stays intact as long as it exists. Wiping ends its transfer.
	takeSnapshot(t, s, d.file("new"), nil)
	if err := s.Wipe(t.Context()); !errors.Is(err, errOldSnapshot) {
		t.Errorf("got error %v while the old snapshot exists, want %v", err, errOldSnapshot)
	}
	wantIntact(t, send(t, s, d.file("old")), secret, len(secret))
	testutil.Must(t, os.RemoveAll(d.file("old")))
	testutil.Must(t, s.Wipe(t.Context()))
	if _, err := io.ReadAll(transfer); !errors.Is(err, errErased) {
		t.Errorf("got error %v from a transfer of the old snapshot, want %v", err, errErased)
	}
	if _, distinct, _ := s.FragmentSize(); distinct != len(kept) {
		t.Errorf("got %d chunks in the fragment index, want %d", distinct, len(kept))
	}

	d.free.Store(1 << 40)
	putAll(s, segmentChunks(1)) // The segments that were in memory reach the file.
	time.Sleep(2 * writeRetryDelay)
	if got := d.countOnDisk(secret); got != 0 {
		t.Errorf("found %d erased chunks on disk, want none", got)
	}
	wantIntact(t, s, slices.Concat(kept, secret), len(kept))
	wantIntact(t, d.start(Options{}, "new"), slices.Concat(kept, secret), len(kept))
}

func TestEraseKeepsChunksThatAreAboutToBeUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, random := New(Options{}), seeded()
		placedLate, storedLate := extend(random, nil, 1), extend(random, nil, 1)
		putAll(s, placedLate)
		began := time.Now()
		testutil.Must(t, s.Erase(t.Context(), func(yield func([]byte) bool) {
			if time.Since(began) == 0 { // the first of the passes over the chunks in use
				putAll(s, storedLate)
			} else {
				yield(bytes.Clone(placedLate[0].Hash))
			}
		}))
		wantIntact(t, s, slices.Concat(placedLate, storedLate), 2)
	})
}

func TestEraseWaitsForAnImport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Options{})
		imported := extend(seeded(), nil, 2)
		putAll(s, imported)
		var installed atomic.Bool
		time.AfterFunc(eraseSettleTime/2, func() { testutil.Must(t, s.Import(nil)) })
		time.AfterFunc(time.Minute, func() {
			installed.Store(true)
			s.ImportDone()
		})
		testutil.Must(t, s.Erase(t.Context(), func(yield func([]byte) bool) {
			if installed.Load() {
				yield(bytes.Clone(imported[1].Hash))
			}
		}))
		wantIntact(t, s, imported, len(imported))

		testutil.Must(t, s.Import(nil)) // This import is abandoned.
		began := time.Now()
		testutil.Must(t, s.Erase(t.Context(), hashesOf(nil)))
		if took := time.Since(began); took < importGrace || took > importGrace+2*eraseSettleTime {
			t.Errorf("the erasure took %v, want about %v", took, importGrace)
		}
		wantIntact(t, s, imported, 0)
	})
}

func TestEraseUnlessOmittedKeepsChunksOfQueuedReports(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, random := New(Options{}), seeded()
		queued, deleted := extend(random, nil, 2), extend(random, nil, 2)
		putAll(s, slices.Concat(queued, deleted))
		if s.Needs(queued[1].Hash) {
			t.Fatal("the report must include the token IDs, want it to omit them")
		}
		testutil.Must(t, s.EraseUnlessOmitted(t.Context(), hashesOf(nil)))
		wantIntact(t, s, queued, len(queued))
		wantIntact(t, s, deleted, 0)

		testutil.Must(t, s.Erase(t.Context(), hashesOf(nil)))
		wantIntact(t, s, queued, 0)
	})
}
