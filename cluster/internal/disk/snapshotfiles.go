package disk

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// snapshotFiles is Raft's file snapshot store, extended to delete the partial files of failed snapshots. Raft leaves
// those files behind, so on a full disk each attempt would use up more space. It also keeps snapshots, both
// local and received ones, out of the free-space reserve.
type snapshotFiles struct {
	raft.SnapshotStore
	dir     string
	reserve int64
	reclaim func()
}

func (s *snapshotFiles) Create(
	version raft.SnapshotVersion, index, term uint64,
	configuration raft.Configuration, configurationIndex uint64, transport raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(version, index, term, configuration, configurationIndex, transport)
	if err != nil {
		return nil, err
	}
	guard := &diskspace.Guard{Writer: sink, Path: s.dir, Reserve: s.reserve, MakeRoom: s.makeRoom}
	return &snapshotFile{sink, guard, filepath.Join(s.dir, sink.ID()+".tmp")}, nil
}

// makeRoom frees space for the snapshot that is being written. If need be, it gives up the older of the two complete
// snapshots, which is only a fallback: without a new snapshot, the log would fill the disk.
func (s *snapshotFiles) makeRoom() {
	s.reclaim()
	list, _ := s.List()
	if len(list) > 1 && diskspace.Check(s.dir, 1<<20, s.reserve) != nil {
		_ = os.RemoveAll(filepath.Join(s.dir, list[1].ID)) // The write reports the lack of space.
	}
}

// OpenSnapshots opens the directory's snapshots, of which it keeps the newest two. A snapshot that would leave less
// than reserve free calls reclaim, and fails if that does not help.
func (d *Dir) OpenSnapshots(reserve int64, reclaim func(), log hclog.Logger) (raft.SnapshotStore, error) {
	store, err := raft.NewFileSnapshotStoreWithLogger(d.Path, 2, log)
	if err != nil {
		return nil, DirError(d.Path, "%w", err)
	}
	return &snapshotFiles{store, d.File(SnapshotDir), reserve, reclaim}, nil
}

type snapshotFile struct {
	raft.SnapshotSink
	guard      *diskspace.Guard
	unfinished string
}

func (s *snapshotFile) Write(p []byte) (int, error) { return s.guard.Write(p) }

func (s *snapshotFile) Close() error { return s.clean(s.SnapshotSink.Close()) }

func (s *snapshotFile) Cancel() error { return s.clean(s.SnapshotSink.Cancel()) }

func (s *snapshotFile) clean(err error) error {
	if err == nil {
		return nil
	}
	return errors.Join(err, os.RemoveAll(s.unfinished))
}
