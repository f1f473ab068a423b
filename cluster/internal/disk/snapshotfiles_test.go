package disk

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// fullDisk is a snapshot store whose sinks fail in Close and Cancel and leave their files behind, as Raft's do on a
// full disk.
type fullDisk struct{ raft.SnapshotStore }

type fullSink struct{ raft.SnapshotSink }

func (d fullDisk) Create(v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64,
	t raft.Transport) (raft.SnapshotSink, error) {
	sink, err := d.SnapshotStore.Create(v, index, term, c, ci, t)
	return fullSink{sink}, err
}

func (fullSink) Close() error  { return syscall.ENOSPC }
func (fullSink) Cancel() error { return syscall.ENOSPC }

// TestSnapshotFiles_CleansUpAfterFailure tests that canceled and failed snapshots leave no files behind.
func TestSnapshotFiles_CleansUpAfterFailure(t *testing.T) {
	dir := testutil.MemoryDir(t)
	store, err := raft.NewFileSnapshotStoreWithLogger(dir, 2, hclog.NewNullLogger())
	testutil.Must(t, err)
	_, transport := raft.NewInmemTransport("")
	defer transport.Close()
	for i, finish := range []func(raft.SnapshotSink) error{raft.SnapshotSink.Close, raft.SnapshotSink.Cancel} {
		for _, full := range []bool{false, true} {
			inner := raft.SnapshotStore(store)
			if full {
				inner = fullDisk{store}
			}
			files := &snapshotFiles{SnapshotStore: inner, dir: filepath.Join(dir, SnapshotDir)}
			sink, err := files.Create(1, uint64(i+1), 1, raft.Configuration{}, 1, transport)
			testutil.Must(t, err)
			if err := finish(sink); errors.Is(err, syscall.ENOSPC) != full {
				t.Errorf("disk full: %t: got %v, want ENOSPC only on a full disk", full, err)
			}
		}
	}
	if left, err := os.ReadDir(filepath.Join(dir, SnapshotDir)); err != nil || len(left) != 1 {
		t.Errorf("got files %v, %v, want only the completed snapshot", left, err)
	}
}
