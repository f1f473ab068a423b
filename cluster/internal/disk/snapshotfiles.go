package disk

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// snapshotFiles is Raft's file snapshot store, extended to delete the partial files of failed snapshots. Raft leaves
// those files behind, so on a full disk each attempt would use up more space.
type snapshotFiles struct {
	raft.SnapshotStore
	dir string
}

func (s *snapshotFiles) Create(
	version raft.SnapshotVersion, index, term uint64,
	configuration raft.Configuration, configurationIndex uint64, transport raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(version, index, term, configuration, configurationIndex, transport)
	if err != nil {
		return nil, err
	}
	return &snapshotFile{sink, filepath.Join(s.dir, sink.ID()+".tmp")}, nil
}

// OpenSnapshots opens the directory's snapshots, of which it keeps the newest two.
func (d *Dir) OpenSnapshots(log hclog.Logger) (raft.SnapshotStore, error) {
	store, err := raft.NewFileSnapshotStoreWithLogger(d.Path, 2, log)
	if err != nil {
		return nil, DirError(d.Path, "%w", err)
	}
	return &snapshotFiles{store, d.File(SnapshotDir)}, nil
}

type snapshotFile struct {
	raft.SnapshotSink
	unfinished string
}

func (s *snapshotFile) Close() error { return s.clean(s.SnapshotSink.Close()) }

func (s *snapshotFile) Cancel() error { return s.clean(s.SnapshotSink.Cancel()) }

func (s *snapshotFile) clean(err error) error {
	if err == nil {
		return nil
	}
	return errors.Join(err, os.RemoveAll(s.unfinished))
}
