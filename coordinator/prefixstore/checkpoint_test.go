package prefixstore

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// dataDir is a directory with a durable store's file and its snapshots.
type dataDir struct {
	t    testing.TB
	path string
	free atomic.Int64
	stop func()
}

func newDataDir(t testing.TB) *dataDir {
	d := &dataDir{t: t, path: t.TempDir(), stop: func() {}}
	d.free.Store(1 << 40)
	t.Cleanup(func() { d.stop() })
	return d
}

func (d *dataDir) file(name string) string { return filepath.Join(d.path, name) }

// start closes the directory's previous store, and returns a new one that has loaded a snapshot, unless that is "".
func (d *dataDir) start(o Options, snapshot string) *Store {
	d.t.Helper()
	d.stop()
	o.Path, o.Durable, o.Hash = d.file("prefixes.dat"), true, blake3.Next
	o.FreeSpace = func(string) (int64, error) { return d.free.Load(), nil }
	s := New(o)
	d.stop = func() { testutil.Must(d.t, s.Close()) }
	testutil.Must(d.t, s.Recover(d.path))
	if snapshot != "" {
		testutil.Must(d.t, s.LoadCheckpoint(d.file(snapshot)))
		s.ImportDone()
	}
	return s
}

// takeSnapshot creates a snapshot's directory with a checkpoint. It calls meanwhile, if not nil, during the scan.
func takeSnapshot(t testing.TB, s *Store, snapshot string, meanwhile func()) {
	t.Helper()
	unfinished := snapshot + companion.UnfinishedSuffix
	testutil.Must(t, os.Mkdir(unfinished, 0o700))
	var content bytes.Buffer
	testutil.Must(t, s.WriteCheckpoint(snapshot, writerFunc(func(p []byte) (int, error) {
		if meanwhile != nil {
			meanwhile()
			s.Prune()
		}
		return content.Write(p)
	})))
	testutil.Must(t, os.WriteFile(filepath.Join(unfinished, companion.FileName), content.Bytes(), 0o600))
	testutil.Must(t, os.Rename(unfinished, snapshot))
}

// receive returns a store with the content that a peer receives from a reader that promises size bytes.
func receive(t testing.TB, content io.ReadCloser, size int64) *Store {
	t.Helper()
	data, err := io.ReadAll(content)
	testutil.Must(t, errors.Join(err, content.Close()))
	if int64(len(data)) != size {
		t.Fatalf("got %d bytes of content, want %d", len(data), size)
	}
	peer := New(Options{})
	for r := (codec.Reader{Data: data}); r.Left() > 0; {
		if kind := r.Byte(); kind != BlockKind {
			t.Fatalf("got a block of kind %d, want %d", kind, BlockKind)
		}
		testutil.Must(t, errors.Join(peer.Import(r.RawString("records", maxFrameSize)), r.Err))
	}
	return peer
}

// send returns the store of a peer that has received a snapshot of s.
func send(t testing.TB, s *Store, snapshot string) *Store {
	t.Helper()
	content, size, err := s.OpenContent(snapshot)
	testutil.Must(t, err)
	return receive(t, content, size)
}

// countingFile counts the bytes that are read and written.
type countingFile struct {
	fileHandle
	bytes *atomic.Int64
}

func (f countingFile) ReadAt(p []byte, offset int64) (int, error) {
	f.bytes.Add(int64(len(p)))
	return f.fileHandle.ReadAt(p, offset)
}

func (f countingFile) WriteAt(p []byte, offset int64) (int, error) {
	f.bytes.Add(int64(len(p)))
	return f.fileHandle.WriteAt(p, offset)
}

func TestRestartAndSnapshotCopyNoWrittenTokenIDs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, random := newDataDir(t), seeded()
		s := d.start(Options{}, "")
		prompt, orphan := extend(random, nil, 4200), withoutParents(extend(random, nil, 2)[1:])
		reversed := slices.Clone(prompt[:600]) // Children precede their parents.
		slices.Reverse(reversed)
		putAll(s, slices.Concat(orphan, reversed, prompt))
		learned := s.Learn(nil, make([]uint32, chunkSize))
		synctest.Wait()
		takeSnapshot(t, s, d.file("a"), nil)

		s = d.start(Options{Budget: 1}, "") // A lower budget does not discard what is stored.
		var copied atomic.Int64
		synctest.Wait()
		s.file.handle = countingFile{s.file.handle, &copied}
		testutil.Must(t, s.LoadCheckpoint(d.file("a")))
		takeSnapshot(t, s, d.file("b"), nil)
		synctest.Wait()
		index, err := os.Stat(d.file("b/" + companion.FileName))
		testutil.Must(t, err)
		if limit := s.Stats().LiveBytes / 8; copied.Load() != 0 || index.Size() > limit {
			t.Errorf("got %d bytes of file I/O and an index of %d bytes, want 0 and at most %d",
				copied.Load(), index.Size(), limit)
		}
		for _, restored := range []*Store{s, send(t, s, d.file("a")), send(t, s, d.file("b"))} {
			wantIntact(t, restored, prompt, len(prompt))
			if got := restored.Stats(); got.Orphans != 1 || got.Chunks != len(prompt)+2 {
				t.Errorf("got %+v, want %d chunks with 1 orphan", got, len(prompt)+2)
			}
		}
		if !s.Needs(learned) {
			t.Error("got Needs false for a chunk that only this replica has learned, want true")
		}
	})
}

func TestStoreLeavesTheFileAloneUnlessItOwnsTheDirectory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, chunks := newDataDir(t), segmentChunks(6)
		testutil.Must(t, os.WriteFile(d.file("prefixes.dat"), []byte("in use"), 0o600))
		s := New(Options{Path: d.file("prefixes.dat"), Durable: true,
			FreeSpace: func(string) (int64, error) { return 1 << 40, nil }})
		wantSize := func(when string, want int64) {
			t.Helper()
			synctest.Wait()
			if info, err := os.Stat(s.opts.Path); err != nil || info.Size() != want {
				t.Fatalf("%s: got %v and error %v, want a file of %d bytes", when, info, err, want)
			}
		}
		putAll(s, chunks[:3]) // The last one stays in the active segment.
		wantSize("before Recover", int64(len("in use")))
		testutil.Must(t, s.Recover(d.path))
		wantSize("after Recover", 2*segmentSize)
		testutil.Must(t, s.Release())
		putAll(s, chunks[3:])
		wantIntact(t, s, chunks, len(chunks))
		s.Reset()
		testutil.Must(t, s.Close())
		wantSize("after Release", 2*segmentSize)
	})
}

func TestTransferOutlivesItsSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, random := newDataDir(t), seeded()
		s, prompt := d.start(Options{}, ""), extend(random, nil, 3000)
		putAll(s, prompt)
		synctest.Wait()
		takeSnapshot(t, s, d.file("a"), nil)
		content, size, err := s.OpenContent(d.file("a"))
		testutil.Must(t, err)
		testutil.Must(t, os.RemoveAll(d.file("a")))
		s.Prune()
		s.Reset()
		putAll(s, extend(random, nil, 3000))
		synctest.Wait()
		s.Reset()
		wantIntact(t, receive(t, content, size), prompt, len(prompt))
		synctest.Wait()
		if info, err := os.Stat(s.opts.Path); err != nil || info.Size() != 0 {
			t.Errorf("got %v and error %v after the transfer, want an empty file", info, err)
		}
	})
}

func TestTransferFailsIfTheStoreIsClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDataDir(t)
		s := d.start(Options{}, "")
		putAll(s, segmentChunks(2))
		synctest.Wait()
		takeSnapshot(t, s, d.file("a"), nil)
		content, _, err := s.OpenContent(d.file("a"))
		testutil.Must(t, err)
		defer content.Close()
		d.start(Options{}, "")
		if _, err := io.ReadAll(content); !errors.Is(err, os.ErrClosed) {
			t.Errorf("got error %v, want %v", err, os.ErrClosed)
		}
	})
}

func TestDamagedFileCostsOnlyTheAffectedChunks(t *testing.T) {
	// A token takes 3 bytes. The prompt fills two segments, which are in the file, and part of a third in memory.
	const chunksPerSegment = segmentSize / (3 * chunkSize)
	const damageAt = segmentSize + 800 // in the second chunk of the second segment
	for name, c := range map[string]struct {
		damage  func(path string) error
		lost    int // chunks
		atStart int // the lost chunks that the store notices without reading the file
	}{
		"missing": {damage: os.Remove, lost: 2 * chunksPerSegment, atStart: 2 * chunksPerSegment},
		"truncated": {
			damage:  func(path string) error { return os.Truncate(path, damageAt) },
			lost:    chunksPerSegment - 1,
			atStart: chunksPerSegment - 1,
		},
		"one bit": {
			damage: func(path string) error {
				data, err := os.ReadFile(path)
				data[damageAt] ^= 1
				return errors.Join(err, os.WriteFile(path, data, 0o600))
			},
			lost: 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d, peer, prompt := newDataDir(t), New(Options{}), extend(seeded(), nil, 3000)
				s := d.start(Options{}, "")
				putAll(s, prompt)
				putAll(peer, prompt)
				synctest.Wait()
				takeSnapshot(t, s, d.file("a"), nil)
				testutil.Must(t, c.damage(s.opts.Path))

				s = d.start(Options{}, "a")
				if got := s.Stats().Damaged; got != uint64(c.atStart) {
					t.Errorf("got %d damaged chunks at startup, want %d", got, c.atStart)
				}
				collectFully(s, prompt) // Nobody reads the chunks.
				if got := s.Stats(); got.Condition != Damaged || got.Damaged != uint64(c.lost) {
					t.Errorf("got %+v, want %d damaged chunks", got, c.lost)
				}
				wantIntact(t, s, prompt, len(prompt)-c.lost)
				wantIntact(t, send(t, s, d.file("a")), prompt, len(prompt)-c.lost)

				_, err := s.Fetch(t.Context(), hashesOf(prompt), peerOf(peer))
				testutil.Must(t, err)
				synctest.Wait()
				wantIntact(t, send(t, s, d.file("a")), prompt, len(prompt))
				takeSnapshot(t, s, d.file("b"), nil)
				wantIntact(t, d.start(Options{}, "b"), prompt, len(prompt))
			})
		})
	}
}

func TestDamagedCheckpointIsRefusedAndKeepsItsSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, prompt := newDataDir(t), extend(seeded(), nil, 1400)
		s := d.start(Options{}, "")
		putAll(s, prompt)
		synctest.Wait()
		takeSnapshot(t, s, d.file("a"), nil)
		path := d.file("a/" + companion.FileName)
		intact, err := os.ReadFile(path)
		testutil.Must(t, err)
		// The checkpoint is empty, truncated or zeroed, or has one flipped bit: in the header of the first frame,
		// in the entries, in the summary or in the trailer.
		variants := [][]byte{nil, intact[:len(intact)/2], intact[:len(intact)-1], make([]byte, len(intact))}
		for _, at := range []int{0, 3, 4, 100, len(intact) / 2, len(intact) - 12, len(intact) - 8, len(intact) - 1} {
			flipped := bytes.Clone(intact)
			flipped[at] ^= 0x80
			variants = append(variants, flipped)
		}
		for i, damaged := range variants {
			testutil.Must(t, os.WriteFile(path, damaged, 0o600))
			err := d.start(Options{}, "").LoadCheckpoint(d.file("a"))
			if err == nil || !strings.Contains(err.Error(), path+" is damaged") {
				t.Errorf("variant %d: got error %v, want one that names the damaged file", i, err)
			}
		}
		testutil.Must(t, os.WriteFile(path, intact, 0o600))
		wantIntact(t, d.start(Options{}, "a"), prompt, len(prompt))
	})
}

func TestLowDiskCostsNoStoredTokenIDs(t *testing.T) {
	chunks := segmentChunks(40) // More than the backlog holds.
	for name, restore := range map[string]func(d *dataDir, s *Store) *Store{
		"from a checkpoint": func(d *dataDir, s *Store) *Store {
			takeSnapshot(d.t, s, d.file("a"), nil)
			return d.start(Options{}, "a")
		},
		"from the log": func(d *dataDir, _ *Store) *Store {
			s := d.start(Options{}, "")
			putAll(s, chunks)
			return s
		},
		"from a complete snapshot, on a new replica": func(d *dataDir, s *Store) *Store {
			other := newDataDir(d.t)
			other.free.Store(owedReserve)
			receiver := other.start(Options{}, "")
			for block := range s.Export() {
				testutil.Must(d.t, receiver.Import(block))
			}
			return receiver
		},
	} {
		for _, free := range []int64{owedReserve, 0} {
			t.Run(fmt.Sprint(name, " with ", free>>20, " MiB"), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					d := newDataDir(t)
					s := d.start(Options{}, "")
					putAll(s, chunks)
					synctest.Wait()
					d.free.Store(free)
					wantIntact(t, restore(d, s), chunks, len(chunks))
				})
			})
		}
	}
}

// failingSync is a file whose first sync fails.
type failingSync struct {
	fileHandle
	failed bool
}

func (f *failingSync) Sync() error {
	if f.failed {
		return nil
	}
	f.failed = true
	return syscall.EIO
}

func TestFailedSyncPreventsAllLaterCheckpoints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDataDir(t)
		s := d.start(Options{}, "")
		putAll(s, segmentChunks(2))
		synctest.Wait()
		s.file.handle = &failingSync{fileHandle: s.file.handle}
		for _, name := range []string{"a", "b"} {
			if err := s.WriteCheckpoint(d.file(name), io.Discard); !errors.Is(err, syscall.EIO) {
				t.Errorf("snapshot %s: got error %v, want %v", name, err, syscall.EIO)
			}
		}
		if got := s.Stats().Condition; got != DiskError {
			t.Errorf("got condition %s, want %s", got, DiskError)
		}
	})
}

func TestDiscardingStoreSendsNoTokenIDsOfAnEarlierSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDataDir(t)
		s := d.start(Options{}, "")
		putAll(s, segmentChunks(3))
		synctest.Wait()
		takeSnapshot(t, s, d.file("a"), nil)
		s = d.start(Options{Discard: true}, "a")
		if stored, sent := s.Stats().Chunks, send(t, s, d.file("a")).Stats().Chunks; stored+sent != 0 {
			t.Errorf("got %d stored and %d sent chunks, want none", stored, sent)
		}
	})
}

func TestSnapshotHintFollowsALargeImport(t *testing.T) {
	d, record := newDataDir(t), appendRecord(nil, &segmentChunks(1)[0])
	s := d.start(Options{}, "")
	for range minImportForHint / segmentSize {
		testutil.Must(t, s.Import(record))
	}
	during := s.TakeSnapshotHint()
	s.ImportDone()
	if first, second := s.TakeSnapshotHint(), s.TakeSnapshotHint(); during || !first || second {
		t.Errorf("got hints %t during the import, and %t and %t after it, want one after it", during, first, second)
	}
}

func TestSnapshotsAndErasureRunBesideIngest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, random := newDataDir(t), seeded()
		s, kept, evicted := d.start(Options{}, ""), extend(random, nil, 2000), extend(random, nil, 2000)
		for i := range kept {
			s.Put(&kept[i])
			s.Put(&evicted[i])
		}
		var others sync.WaitGroup
		for round := range 4 {
			others.Go(func() { putAll(s, evicted) })
			others.Go(func() { collectFully(s, kept) })
			testutil.Must(t, s.Scrub(t.Context()))
			snapshot := d.file(fmt.Sprint(round))
			takeSnapshot(t, s, snapshot, nil)
			testutil.Must(t, os.RemoveAll(d.file(fmt.Sprint(round-1))))
			others.Go(func() { wantIntact(t, s, kept, len(kept)) })
			testutil.Must(t, s.Wipe(t.Context()))
			wantIntact(t, send(t, s, snapshot), kept, len(kept))
			others.Wait()
			time.Sleep(time.Second)
		}
		wantIntact(t, d.start(Options{}, "3"), kept, len(kept))
	})
}

func TestWhateverPutAcceptsCanBeRestored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDataDir(t)
		s, serial := d.start(Options{}, ""), byte(0)
		for _, offset := range []int64{math.MinInt64, -2, -1, 0, maxOffset - 1, maxOffset, math.MaxInt64} {
			for _, c := range []Chunk{
				{Hash: make([]byte, 1), Packed: make([]byte, 1), Width: 1, ParentKnown: true},
				{Hash: make([]byte, 32), Packed: make([]byte, 6), Width: 3, Parent: []byte("an unverified claim")},
				{Hash: make([]byte, 255), Packed: make([]byte, segmentSize), Width: 4, Parent: make([]byte, 255),
					ParentKnown: true},
			} {
				serial++
				c.Hash[0], c.Offset = serial, offset
				s.Put(&c)
				child := Chunk{Hash: []byte{serial, 1}, Offset: -1, Packed: c.Packed[:c.Width], Width: c.Width,
					Parent: c.Hash, ParentKnown: true}
				s.put(&child, true, 0) // A learned chunk inherits its offset.
			}
		}
		synctest.Wait()
		sorted := func(s *Store) []blend.Chunk {
			return slices.SortedFunc(slices.Values(s.All()), func(a, b blend.Chunk) int {
				return strings.Compare(a.Hash, b.Hash)
			})
		}
		want := sorted(s)
		takeSnapshot(t, s, d.file("a"), nil)
		s = d.start(Options{}, "a")
		for _, restored := range []*Store{s, send(t, s, d.file("a"))} {
			if got := sorted(restored); len(got) != 2*int(serial) || !reflect.DeepEqual(got, want) {
				t.Errorf("got %d chunks, want the same %d as before the snapshot", len(got), 2*serial)
			}
		}
	})
}
