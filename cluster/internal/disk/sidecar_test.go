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

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/osutil/sidecar"
	"github.com/kvctrl/kvctrl/registry"
)

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// tokenReplica is a state machine with a durable prefix store and snapshots.
type tokenReplica struct {
	*fsm.FSM
	directory *directory.Directory
	snapshots SnapshotStore
}

func openTokenReplica(t *testing.T, path string) tokenReplica {
	hasher, _ := tokens.New(tokens.Blake3, tokens.DefaultChunkSize)
	r, dir := tokenReplica{directory: &directory.Directory{}}, &Dir{Path: path}
	r.directory.OpenPrefixStore(directory.PrefixStoreOptions{Path: dir.File("prefixes.dat"), Durable: true,
		Hash: hasher.Next})
	store := r.directory.Prefixes()
	t.Cleanup(func() { mustSucceed(t, store.Close()) })
	mustSucceed(t, store.Recover(dir.File(SnapshotDir)))
	r.FSM = fsm.New(fsm.Options{Planes: []fsm.Plane{coordinator.Plane{Directory: r.directory}},
		Registry: registry.Options{Shards: 1}})
	var err error
	r.snapshots, err = dir.OpenSnapshots(0, nil, store, hclog.NewNullLogger())
	mustSucceed(t, err)
	return r
}

// A local snapshot has a sidecar only from level 5 on. In both forms, a restart and a peer get all token IDs.
func TestSnapshotWithSidecar(t *testing.T) {
	for _, c := range []struct{ level, chunks int }{
		{registry.Level4, 3000}, {registry.Level5, 3000}, {registry.Level5, 1}, {registry.Level5, 0},
	} {
		path := t.TempDir()
		r := openTokenReplica(t, path)
		r.Apply(&raft.Log{Index: 1, Term: 1, Data: fsm.EncodeRaiseLevel(c.level)})
		r.directory.DropGenerations()
		chunk := func(i int) []uint32 { return slices.Repeat([]uint32{uint32(70000 + i)}, 256) }
		var hashes [][]byte
		for i := range c.chunks {
			hashes = append(hashes, r.directory.Prefixes().Learn(nil, chunk(i)))
		}
		_, digest := r.Digest()
		wantRestored := func(how string, to tokenReplica, source io.ReadCloser) {
			mustSucceed(t, to.Restore(source))
			mustSucceed(t, source.Close())
			if _, got := to.Digest(); got != digest {
				t.Errorf("%+v, %s: got digest %v, want %v", c, how, got, digest)
			}
			for i, hash := range hashes {
				if got, _ := to.directory.ChunkTokens(hash); !slices.Equal(got.Tokens, chunk(i)) {
					t.Fatalf("%+v, %s: chunk %d has the token IDs %v", c, how, i, got.Tokens)
				}
			}
		}

		_, transport := raft.NewInmemTransport("")
		sink, err := r.snapshots.Create(1, 1, 1, raft.Configuration{}, 1, transport)
		mustSucceed(t, err)
		snapshot, err := r.Snapshot()
		mustSucceed(t, err)
		mustSucceed(t, snapshot.Persist(sink))
		snapshot.Release()
		sidecarPath := filepath.Join(path, SnapshotDir, sink.ID(), sidecar.FileName)
		if _, err := os.Stat(sidecarPath); (err == nil) != (c.level >= registry.Level5) {
			t.Errorf("%+v: got error %v for the sidecar, want one only below level 5", c, err)
		}

		meta, source, err := r.snapshots.Open(sink.ID())
		mustSucceed(t, err)
		complete, err := io.ReadAll(source)
		mustSucceed(t, err)
		mustSucceed(t, source.Close())
		if int64(len(complete)) != meta.Size {
			t.Errorf("%+v: got %d bytes, want the announced %d", c, len(complete), meta.Size)
		}
		wantRestored("peer", openTokenReplica(t, t.TempDir()), io.NopCloser(bytes.NewReader(complete)))

		if got := r.snapshots.TransferSize(); (got == meta.Size) != (c.level >= registry.Level5) {
			t.Errorf("%+v: got a transfer size of %d after sending %d bytes", c, got, meta.Size)
		}

		mustSucceed(t, r.directory.Prefixes().Release())
		restarted := openTokenReplica(t, path)
		_, source, err = restarted.snapshots.Open(sink.ID())
		mustSucceed(t, err)
		wantRestored("restart", restarted, source)
		if got := restarted.snapshots.TransferSize(); got != 0 {
			t.Errorf("%+v: got a transfer size of %d after a restart, want 0", c, got)
		}

		if os.Remove(sidecarPath) == nil {
			if _, _, err := restarted.snapshots.Open(sink.ID()); err == nil {
				t.Errorf("%+v: got no error for a snapshot that has lost its sidecar, want one", c)
			}
		}
	}
}

func TestTransferCountsUntilTheReceiverHasHadTimeToCatchUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all transfers
		endLarge, endSmall := all.begin(100), all.begin(10)
		for _, step := range []struct {
			do   func()
			want int64
		}{
			{func() { time.Sleep(5 * minCatchUpTime) }, 100},
			{func() { endLarge(true) }, 100},
			{func() { time.Sleep(4 * minCatchUpTime) }, 100},
			{func() { time.Sleep(2 * minCatchUpTime) }, 10},
			{func() { endSmall(false) }, 0},
		} {
			if step.do(); all.largest() != step.want {
				t.Fatalf("got size %d, want %d", all.largest(), step.want)
			}
		}
	})
}

// writeEmptySnapshot writes a snapshot at the given index, and returns its directory.
func writeEmptySnapshot(t *testing.T, files *snapshotFiles, index uint64) string {
	_, transport := raft.NewInmemTransport("")
	sink, err := files.Create(1, index, 1, raft.Configuration{}, 1, transport)
	mustSucceed(t, err)
	mustSucceed(t, sink.Close())
	return filepath.Join(files.dir, sink.ID())
}

func TestNewSnapshotRemovesOneThatLostItsMetadata(t *testing.T) {
	files := openTokenReplica(t, t.TempDir()).snapshots.(*snapshotFiles)
	broken, foreign := writeEmptySnapshot(t, files, 1), filepath.Join(files.dir, "1-1-1.copy")
	mustSucceed(t, os.Remove(filepath.Join(broken, "meta.json")))
	mustSucceed(t, os.Mkdir(foreign, 0o700))
	want := []string{foreign, writeEmptySnapshot(t, files, 2), writeEmptySnapshot(t, files, 3)}
	if got, _ := filepath.Glob(filepath.Join(files.dir, "*")); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestFullDiskKeepsTheSnapshotThatTheReplicaFellBackTo(t *testing.T) {
	files := openTokenReplica(t, t.TempDir()).snapshots.(*snapshotFiles)
	files.reclaim, files.reserve = func() {}, 1<<60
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
	mustSucceed(t, err)
	mustSucceed(t, source.Close())
	wantAfterMakeRoom(2)
	writeEmptySnapshot(t, files, 3)
	wantAfterMakeRoom(1)
}
