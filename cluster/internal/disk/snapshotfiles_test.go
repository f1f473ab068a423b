package disk

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// fullDisk is raft's store on a disk that is full when a snapshot ends: raft returns the error and
// leaves the files.
type fullDisk struct{ raft.SnapshotStore }

type fullSink struct{ raft.SnapshotSink }

func (d fullDisk) Create(v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64,
	t raft.Transport) (raft.SnapshotSink, error) {
	sink, err := d.SnapshotStore.Create(v, index, term, c, ci, t)
	return fullSink{sink}, err
}

func (fullSink) Close() error  { return syscall.ENOSPC }
func (fullSink) Cancel() error { return syscall.ENOSPC }

// A snapshot that fails leaves nothing on the disk, and a whole one stays.
func TestSnapshotFiles(t *testing.T) {
	dir := t.TempDir()
	store, err := raft.NewFileSnapshotStoreWithLogger(dir, 2, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	_, transport := raft.NewInmemTransport("")
	defer transport.Close()
	for i, end := range []func(raft.SnapshotSink) error{raft.SnapshotSink.Close, raft.SnapshotSink.Cancel} {
		for _, full := range []bool{false, true} {
			under := raft.SnapshotStore(store)
			if full {
				under = fullDisk{store}
			}
			files := &snapshotFiles{SnapshotStore: under, dir: filepath.Join(dir, SnapshotDir)}
			sink, err := files.Create(1, uint64(i+1), 1,
				raft.Configuration{}, 1, transport)
			if err != nil {
				t.Fatal(err)
			}
			if err := end(sink); errors.Is(err, syscall.ENOSPC) != full {
				t.Errorf("full %v: %v", full, err)
			}
		}
	}
	if left, err := os.ReadDir(filepath.Join(dir, SnapshotDir)); err != nil || len(left) != 1 {
		t.Errorf("left: %v, %v", left, err)
	}
}
