package disk

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
	"github.com/kvctrl/kvctrl/internal/osutil/sidecar"
)

// stateFile is the name that Raft gives to a snapshot's content.
const stateFile = "state.bin"

// snapshotFiles is Raft's file snapshot store, with three extensions. It deletes the partial files of failed
// snapshots, which Raft leaves behind. It keeps local and received snapshots out of the free-space reserve. It also
// lets a snapshot have a sidecar, and completes such a snapshot when it is opened.
type snapshotFiles struct {
	raft.SnapshotStore
	dir      string
	reserve  int64
	reclaim  func()
	sidecars sidecar.Store // nil if snapshots are always self-contained
}

// OpenSnapshots opens the directory's snapshots, of which it keeps the newest two. A snapshot that would leave less
// than reserve free calls reclaim, and fails if that does not help. sidecars may be nil.
func (d *Dir) OpenSnapshots(reserve int64, reclaim func(), sidecars sidecar.Store,
	log hclog.Logger) (raft.SnapshotStore, error) {
	store, err := raft.NewFileSnapshotStoreWithLogger(d.Path, 2, log)
	if err != nil {
		return nil, DirError(d.Path, "%w", err)
	}
	return &snapshotFiles{store, d.File(SnapshotDir), reserve, reclaim, sidecars}, nil
}

func (s *snapshotFiles) Create(
	version raft.SnapshotVersion, index, term uint64,
	configuration raft.Configuration, configurationIndex uint64, transport raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(version, index, term, configuration, configurationIndex, transport)
	if err != nil {
		return nil, err
	}
	file := &snapshotFile{SnapshotSink: sink, files: s, guard: s.guard(sink), dir: filepath.Join(s.dir, sink.ID())}
	if s.sidecars != nil {
		return sidecarSink{file}, nil
	}
	return file, nil
}

// guard returns a writer that keeps w out of the free-space reserve.
func (s *snapshotFiles) guard(w io.Writer) *diskspace.Guard {
	return &diskspace.Guard{Writer: w, Path: s.dir, Reserve: s.reserve, MakeRoom: s.makeRoom}
}

// makeRoom frees space for the snapshot that is being written. If need be, it gives up the older of the two complete
// snapshots, which is only a fallback: without a new snapshot, the log would fill the disk.
func (s *snapshotFiles) makeRoom() {
	s.reclaim()
	list, _ := s.List()
	if len(list) > 1 && diskspace.Check(s.dir, 1<<20, s.reserve) != nil {
		_ = os.RemoveAll(filepath.Join(s.dir, list[1].ID)) // The write reports the lack of space.
		s.prune()
	}
}

func (s *snapshotFiles) prune() {
	if s.sidecars != nil {
		s.sidecars.Prune()
	}
}

// List returns the snapshots, newest first. A snapshot's size is that of its own files, including the sidecar.
func (s *snapshotFiles) List() ([]*raft.SnapshotMeta, error) {
	list, err := s.SnapshotStore.List()
	for _, meta := range list {
		if info, err := os.Stat(filepath.Join(s.dir, meta.ID, sidecar.FileName)); err == nil {
			meta.Size += info.Size()
		}
	}
	return list, err
}

// Open returns a snapshot in its complete form, which a peer or a backup needs. The reader of a snapshot with a sidecar
// is a sidecar.Source.
func (s *snapshotFiles) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, state, err := s.SnapshotStore.Open(id)
	if err != nil {
		return nil, nil, err
	}
	r := &sidecarSource{dir: filepath.Join(s.dir, id), state: state, opened: []io.Closer{state}}
	file, err := os.Open(filepath.Join(r.dir, stateFile)) // Raft's reader has no random access.
	if err != nil {
		return nil, nil, errors.Join(err, r.Close())
	}
	r.opened = append(r.opened, file)
	complete, size, err := fsm.Complete(file, meta.Size, func() (io.Reader, int64, error) {
		if s.sidecars == nil {
			return nil, 0, errors.New("it refers to a prefix store, and this replica has none")
		}
		content, size, err := s.sidecars.OpenContent(r.dir)
		if err == nil {
			r.opened = append(r.opened, content)
		}
		return content, size, err
	})
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("snapshot %s: %w", id, err), r.Close())
	}
	if complete == nil {
		_ = file.Close() // The file was only read.
		return meta, state, nil
	}
	r.Reader, meta.Size = complete, size
	return meta, r, nil
}

// sidecarSource reads a snapshot that has a sidecar.
type sidecarSource struct {
	io.Reader
	dir    string
	state  io.Reader // the snapshot without the data that the sidecar refers to
	opened []io.Closer
}

// ReadLocally implements sidecar.Source.
func (r *sidecarSource) ReadLocally() string {
	r.Reader = r.state
	return r.dir
}

func (r *sidecarSource) Close() (err error) {
	for _, c := range r.opened {
		err = errors.Join(err, c.Close())
	}
	r.opened = nil
	return err
}

// snapshotFile is a snapshot that is being written.
type snapshotFile struct {
	raft.SnapshotSink
	files *snapshotFiles
	guard *diskspace.Guard
	dir   string // the path of the snapshot's directory once the snapshot is complete
}

func (s *snapshotFile) Write(p []byte) (int, error) { return s.guard.Write(p) }

func (s *snapshotFile) Close() error { return s.clean(s.SnapshotSink.Close()) }

func (s *snapshotFile) Cancel() error { return s.clean(s.SnapshotSink.Cancel()) }

func (s *snapshotFile) clean(err error) error {
	defer s.files.prune()
	if err == nil {
		return nil
	}
	return errors.Join(err, os.RemoveAll(s.dir+sidecar.UnfinishedSuffix))
}

// sidecarSink is a snapshotFile that implements sidecar.Sink.
type sidecarSink struct{ *snapshotFile }

func (s sidecarSink) WriteSidecar(write sidecar.Writer) error {
	unfinished := s.dir + sidecar.UnfinishedSuffix
	file, err := os.OpenFile(filepath.Join(unfinished, sidecar.FileName), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	buffered := bufio.NewWriterSize(s.files.guard(file), 256<<10)
	if err = write(s.dir, buffered); err == nil {
		err = errors.Join(buffered.Flush(), file.Sync(), syncDir(unfinished))
	}
	return errors.Join(err, file.Close())
}
