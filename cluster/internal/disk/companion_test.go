package disk

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// tokenReplica is a state machine with a durable prefix store and snapshots.
type tokenReplica struct {
	*fsm.FSM
	directory *directory.Directory
	snapshots SnapshotStore
}

func openTokenReplica(t *testing.T, path string) tokenReplica {
	hasher, _ := tokens.New(tokens.Blake3, lmcache.DefaultChunkSize)
	r := tokenReplica{directory: &directory.Directory{}}
	dir := &Dir{Path: path}
	r.directory.OpenPrefixStore(prefixstore.Options{Path: dir.File("prefixes.dat"), Durable: true,
		Hash: hasher.Next})
	store := r.directory.Prefixes()
	t.Cleanup(func() { testutil.Must(t, store.Close()) })
	testutil.Must(t, store.Recover(dir.File(SnapshotDir)))
	r.FSM = fsm.New(fsm.Options{Planes: []fsm.Plane{mpfsm.Plane{Directory: r.directory}},
		Registry: registry.Options{Shards: 1}})
	var err error
	r.snapshots, err = dir.OpenSnapshots(0, nil, store, hclog.NewNullLogger())
	testutil.Must(t, err)
	return r
}

// chunkTokens returns the token IDs of the chunk with the given number.
func chunkTokens(number int) []uint32 { return slices.Repeat([]uint32{uint32(70000 + number)}, 256) }

// persistSnapshot writes a snapshot of the state, and returns its ID.
func (r tokenReplica) persistSnapshot(t *testing.T) string {
	_, transport := raft.NewInmemTransport("")
	sink, err := r.snapshots.Create(1, 1, 1, raft.Configuration{}, 1, transport)
	testutil.Must(t, err)
	snapshot, err := r.Snapshot()
	testutil.Must(t, err)
	testutil.Must(t, snapshot.Persist(sink))
	snapshot.Release()
	return sink.ID()
}

// TestSnapshotWithCompanion tests that a restarted replica and a peer both restore all token IDs from a snapshot. From
// format level 5 on, a local snapshot refers to them through a companion file.
func TestSnapshotWithCompanion(t *testing.T) {
	for _, tt := range []struct {
		level, chunks int
		wantCompanion bool
	}{
		{level: registry.Level4, chunks: 3000},
		{level: registry.Level5, chunks: 3000, wantCompanion: true},
		{level: registry.Level5, chunks: 1, wantCompanion: true},
		{level: registry.Level5, chunks: 0, wantCompanion: true},
	} {
		path := testutil.MemoryDir(t)
		r := openTokenReplica(t, path)
		r.Apply(&raft.Log{Index: 1, Term: 1, Data: fsm.EncodeRaiseLevel(tt.level)})
		r.directory.DropGenerations()
		var hashes [][]byte
		for i := range tt.chunks {
			hashes = append(hashes, r.directory.Prefixes().Learn(nil, chunkTokens(i)))
		}
		_, digest := r.Digest()
		wantRestored := func(how string, to tokenReplica, source io.ReadCloser) {
			testutil.Must(t, to.Restore(source))
			testutil.Must(t, source.Close())
			if _, got := to.Digest(); got != digest {
				t.Errorf("%+v, %s: got digest %v, want %v", tt, how, got, digest)
			}
			for i, hash := range hashes {
				if got, _ := to.directory.ChunkTokens(hash); !slices.Equal(got.Tokens, chunkTokens(i)) {
					t.Fatalf("%+v, %s: chunk %d: got token IDs %v, want the original ones", tt, how, i, got.Tokens)
				}
			}
		}

		id := r.persistSnapshot(t)
		companionPath := filepath.Join(path, SnapshotDir, id, companion.FileName)
		_, err := os.Stat(companionPath)
		if hasCompanion := err == nil; hasCompanion != tt.wantCompanion {
			t.Errorf("%+v: got error %v for the companion, want one only below level 5", tt, err)
		}

		// A peer receives the complete form of the snapshot, which counts as a transfer if there is a companion file.
		meta, source, err := r.snapshots.Open(id)
		testutil.Must(t, err)
		complete, err := io.ReadAll(source)
		testutil.Must(t, err)
		testutil.Must(t, source.Close())
		if int64(len(complete)) != meta.Size {
			t.Errorf("%+v: got %d bytes, want the announced %d", tt, len(complete), meta.Size)
		}
		wantRestored("peer", openTokenReplica(t, testutil.MemoryDir(t)), io.NopCloser(bytes.NewReader(complete)))
		transferSize := r.snapshots.TransferSize()
		if isCounted := transferSize == meta.Size; isCounted != tt.wantCompanion {
			t.Errorf("%+v: got transfer size %d, want %d only from level 5 on", tt, transferSize, meta.Size)
		}

		// After a restart, the replica reads its own files, which is not a transfer.
		testutil.Must(t, r.directory.Prefixes().Release())
		restarted := openTokenReplica(t, path)
		_, source, err = restarted.snapshots.Open(id)
		testutil.Must(t, err)
		wantRestored("restart", restarted, source)
		if got := restarted.snapshots.TransferSize(); got != 0 {
			t.Errorf("%+v: got a transfer size of %d after a restart, want 0", tt, got)
		}

		if err := os.Remove(companionPath); err == nil {
			if _, _, err := restarted.snapshots.Open(id); err == nil {
				t.Errorf("%+v: got no error for a snapshot that has lost its companion, want one", tt)
			}
		}
	}
}

// TestTransfers_CountUntilReceiverCatchesUp tests that a completed snapshot transfer counts for as long again as it
// took, and that one without a receiver stops counting immediately.
func TestTransfers_CountUntilReceiverCatchesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all transfers
		wantLargest := func(want int64) {
			t.Helper()
			if got := all.largest(); got != want {
				t.Fatalf("got size %d, want %d", got, want)
			}
		}
		const large, small = 100, 10
		endLarge, endSmall := all.begin(large), all.begin(small)
		time.Sleep(5 * minCatchUpTime)
		wantLargest(large)

		endLarge(true) // It counts for another 5 * minCatchUpTime.
		wantLargest(large)
		time.Sleep(4 * minCatchUpTime)
		wantLargest(large)
		time.Sleep(2 * minCatchUpTime)
		wantLargest(small)

		endSmall(false)
		wantLargest(0)
	})
}

// writeEmptySnapshot writes a snapshot at the given index, and returns its directory.
func writeEmptySnapshot(t *testing.T, files *snapshotFiles, index uint64) string {
	_, transport := raft.NewInmemTransport("")
	sink, err := files.Create(1, index, 1, raft.Configuration{}, 1, transport)
	testutil.Must(t, err)
	testutil.Must(t, sink.Close())
	return filepath.Join(files.dir, sink.ID())
}

// TestSnapshotFiles_RemovesSnapshotWithoutMetadata tests that a new snapshot cleans up one that lost its meta.json, but
// leaves unrelated directories alone.
func TestSnapshotFiles_RemovesSnapshotWithoutMetadata(t *testing.T) {
	files := openTokenReplica(t, testutil.MemoryDir(t)).snapshots.(*snapshotFiles)
	broken, foreign := writeEmptySnapshot(t, files, 1), filepath.Join(files.dir, "1-1-1.copy")
	testutil.Must(t, os.Remove(filepath.Join(broken, "meta.json")))
	testutil.Must(t, os.Mkdir(foreign, 0o700))
	want := []string{foreign, writeEmptySnapshot(t, files, 2), writeEmptySnapshot(t, files, 3)}
	if got, _ := filepath.Glob(filepath.Join(files.dir, "*")); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// TestSnapshotFiles_FullDiskKeepsFallback tests that freeing space spares an older snapshot that the replica has
// restored from, until a new one is written.
func TestSnapshotFiles_FullDiskKeepsFallback(t *testing.T) {
	files := openTokenReplica(t, testutil.MemoryDir(t)).snapshots.(*snapshotFiles)
	files.reclaim = func() {}
	files.reserve = 1 << 60 // The disk always counts as full.
	wantAfterMakeRoom := func(want int) {
		t.Helper()
		files.makeRoom()
		if list, err := files.List(); len(list) != want {
			t.Errorf("got %d snapshots and error %v, want %d", len(list), err, want)
		}
	}
	older := writeEmptySnapshot(t, files, 1)
	writeEmptySnapshot(t, files, 2)
	_, source, err := files.Open(filepath.Base(older))
	testutil.Must(t, err)
	testutil.Must(t, source.Close())
	wantAfterMakeRoom(2)
	writeEmptySnapshot(t, files, 3)
	wantAfterMakeRoom(1)
}
