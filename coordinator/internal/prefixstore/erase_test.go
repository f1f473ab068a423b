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
)

// countOnDisk returns how many of the chunks have the first bytes of their token IDs in a file below the directory.
func (d *dataDir) countOnDisk(chunks []Chunk) int {
	const length = 24
	wanted, found := map[[length]byte]bool{}, 0
	for _, c := range chunks {
		wanted[[length]byte(c.Packed)] = true
	}
	must(d.t, filepath.WalkDir(d.path, func(path string, e fs.DirEntry, err error) error {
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

func TestErasureLeavesNoTokenIDsInAnyFile(t *testing.T) {
	for _, name := range []string{"erase", "scrub", "full disk", "after a restart"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d, random := newDataDir(t), seeded()
				s, shared := d.start(Options{Memory: 16 << 20}, ""), extend(random, nil, 2)
				kept, secret := extend(random, shared, 1400), extend(random, shared, 4200)[len(shared):]
				putAll(s, secret[:2800]) // These fill whole slots, and the others share segments.
				for i := range kept {
					if i == 100 && name == "full disk" {
						synctest.Wait()
						d.free.Store(0)
					}
					s.Put(&kept[i])
					s.Put(&secret[2800+i%1400])
				}
				synctest.Wait()
				takeSnapshot(t, s, d.file("old"), nil)
				if got := d.countOnDisk(secret); got != len(secret) {
					t.Fatalf("found %d chunks before the erasure, want %d", got, len(secret))
				}
				if name == "after a restart" {
					s = d.start(Options{Memory: 16 << 20}, "old")
				}
				s.IndexFragments(chunkSize)
				transfer, _, err := s.OpenContent(d.file("old"))
				must(t, err)
				defer transfer.Close()

				inUse := kept[len(kept)-1:]
				if name == "scrub" {
					collectFully(s, inUse)
					synctest.Wait()
					must(t, s.Scrub(t.Context()))
				} else {
					s.Needs(secret[0].Hash) // This extends the retention period.
					must(t, s.Erase(t.Context(), hashesOf(inUse)))
				}
				takeSnapshot(t, s, d.file("new"), nil)
				if err := s.Wipe(t.Context()); !errors.Is(err, errOldSnapshot) {
					t.Errorf("got error %v while the old snapshot exists, want %v", err, errOldSnapshot)
				}
				wantIntact(t, send(t, s, d.file("old")), secret, len(secret))
				must(t, os.RemoveAll(d.file("old")))
				must(t, s.Wipe(t.Context()))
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
			})
		})
	}
}

func TestEraseKeepsChunksThatAreAboutToBeUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, random := New(Options{}), seeded()
		placedLate, storedLate := extend(random, nil, 1), extend(random, nil, 1)
		putAll(s, placedLate)
		began := time.Now()
		must(t, s.Erase(t.Context(), func(yield func([]byte) bool) {
			if time.Since(began) == 0 {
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
		time.AfterFunc(eraseSettleTime/2, func() { must(t, s.Import(nil)) })
		time.AfterFunc(time.Minute, func() {
			installed.Store(true)
			s.ImportDone()
		})
		must(t, s.Erase(t.Context(), func(yield func([]byte) bool) {
			if installed.Load() {
				yield(bytes.Clone(imported[1].Hash))
			}
		}))
		wantIntact(t, s, imported, len(imported))

		must(t, s.Import(nil)) // This import is abandoned.
		began := time.Now()
		must(t, s.Erase(t.Context(), hashesOf(nil)))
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
		must(t, s.EraseUnlessOmitted(t.Context(), hashesOf(nil)))
		wantIntact(t, s, queued, len(queued))
		wantIntact(t, s, deleted, 0)

		must(t, s.Erase(t.Context(), hashesOf(nil)))
		wantIntact(t, s, queued, 0)
	})
}
