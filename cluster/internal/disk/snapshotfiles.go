package disk

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"sync/atomic"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// stateFile is the name that Raft gives to a snapshot's content.
const stateFile = "state.bin"

// SnapshotStore is a raft.SnapshotStore from which snapshots can be deleted.
type SnapshotStore interface {
	raft.SnapshotStore
	// DeleteFunc deletes the complete snapshots for whose IDs del returns true, including those that List leaves out.
	DeleteFunc(del func(id string) bool) error
	// TransferSize returns the complete size of the largest snapshot with a companion file that is being sent, or 0.
	TransferSize() int64
}

// snapshotFiles is Raft's file snapshot store, with three extensions. It deletes the partial files of failed
// snapshots, which Raft leaves behind. It keeps local and received snapshots out of the free-space reserve. It also
// lets a snapshot have a companion file, and completes such a snapshot when it is opened.
type snapshotFiles struct {
	raft.SnapshotStore
	dir        string
	reserve    int64
	reclaim    func()
	companions companion.Store // nil if snapshots are always self-contained

	transfers transfers
	// usedFallback is true if the older snapshot was opened after the newer one was written, which means that the
	// newer one may be damaged.
	usedFallback atomic.Bool
}

// OpenSnapshots opens the directory's snapshots, of which it keeps the newest two. A snapshot that would leave less
// than reserve free calls reclaim, and fails if that does not help. companions may be nil.
func (d *Dir) OpenSnapshots(reserve int64, reclaim func(), companions companion.Store,
	log hclog.Logger) (SnapshotStore, error) {
	store, err := raft.NewFileSnapshotStoreWithLogger(d.Path, 2, log)
	if err != nil {
		return nil, DirError(d.Path, "%w", err)
	}
	return &snapshotFiles{SnapshotStore: store, dir: d.File(SnapshotDir), reserve: reserve, reclaim: reclaim,
		companions: companions}, nil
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
	if s.companions != nil {
		return companionSink{file}, nil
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
	if len(list) > 1 && !s.usedFallback.Load() && diskspace.Check(s.dir, 1<<20, s.reserve) != nil {
		_ = os.RemoveAll(filepath.Join(s.dir, list[1].ID)) // The write reports the lack of space.
		s.prune()
	}
}

// removeUnlisted deletes the directories of snapshots that are older than the snapshot newID and that Raft does not
// list, because their metadata is damaged or their deletion was interrupted. Raft would keep them forever.
func (s *snapshotFiles) removeUnlisted(newID string) {
	list, err := s.SnapshotStore.List()
	if err != nil {
		return
	}
	newIndex, _ := snapshotIndex(newID)
	entries, _ := os.ReadDir(s.dir) // The next snapshot tries again.
	for _, e := range entries {
		listed := slices.ContainsFunc(list, func(m *raft.SnapshotMeta) bool { return m.ID == e.Name() })
		if index, ok := snapshotIndex(e.Name()); ok && index < newIndex && !listed {
			_ = os.RemoveAll(filepath.Join(s.dir, e.Name()))
		}
	}
}

func (s *snapshotFiles) DeleteFunc(del func(id string) bool) error {
	entries, err := os.ReadDir(s.dir)
	for _, entry := range entries {
		if name := entry.Name(); filepath.Ext(name) != companion.UnfinishedSuffix && del(name) {
			err = errors.Join(err, os.RemoveAll(filepath.Join(s.dir, name)))
		}
	}
	s.prune()
	return errors.Join(err, atomicfile.SyncDir(s.dir))
}

// snapshotID matches the name of a complete snapshot: its term, its index and a timestamp.
var snapshotID = regexp.MustCompile(`^\d+-(\d+)-\d+$`)

func snapshotIndex(id string) (index uint64, ok bool) {
	match := snapshotID.FindStringSubmatch(id)
	if match == nil {
		return 0, false
	}
	index, err := strconv.ParseUint(match[1], 10, 64)
	return index, err == nil
}

// TransferSize returns the complete size of the largest snapshot with a companion file that is being sent, or whose
// receiver may still be catching up. It returns 0 if there is none, or if the disk is too full to postpone the next
// snapshot.
func (s *snapshotFiles) TransferSize() int64 {
	size := s.transfers.largest()
	if size > 0 && diskspace.Check(s.dir, size/4, 2*s.reserve) != nil {
		return 0
	}
	return size
}

func (s *snapshotFiles) prune() {
	if s.companions != nil {
		s.companions.Prune()
	}
}

// List returns the snapshots, newest first. A snapshot's size is that of its own files, including the companion file.
func (s *snapshotFiles) List() ([]*raft.SnapshotMeta, error) {
	list, err := s.SnapshotStore.List()
	for _, meta := range list {
		if info, err := os.Stat(filepath.Join(s.dir, meta.ID, companion.FileName)); err == nil {
			meta.Size += info.Size()
		}
	}
	return list, err
}

// Open returns a snapshot in its complete form, which a peer or a backup needs. The reader of a snapshot with a
// companion file is a companion.Source.
func (s *snapshotFiles) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, state, err := s.SnapshotStore.Open(id)
	if err != nil {
		return nil, nil, err
	}
	if list, _ := s.SnapshotStore.List(); len(list) > 1 && list[0].ID != id {
		s.usedFallback.Store(true)
	}
	r := &companionSource{dir: filepath.Join(s.dir, id), state: state, opened: []io.Closer{state}}
	file, err := os.Open(filepath.Join(r.dir, stateFile)) // Raft's reader has no random access.
	if err != nil {
		return nil, nil, errors.Join(err, r.Close())
	}
	r.opened = append(r.opened, file)
	complete, size, err := fsm.Complete(file, meta.Size, func() (io.Reader, int64, error) {
		if s.companions == nil {
			return nil, 0, errors.New("it refers to a prefix store, and this replica has none")
		}
		content, size, err := s.companions.OpenContent(r.dir)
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
	r.Reader = complete
	r.endTransfer = s.transfers.begin(size)
	meta.Size = size
	return meta, r, nil
}

// companionSource reads a snapshot that has a companion file.
type companionSource struct {
	io.Reader
	dir    string
	state  io.Reader // the snapshot without the data that the companion file refers to
	opened []io.Closer
	// endTransfer is nil unless the complete snapshot is being read.
	endTransfer func(sent bool)
}

// ReadLocally implements companion.Source.
func (r *companionSource) ReadLocally() string {
	r.endTransfer(false)
	r.Reader = r.state
	r.endTransfer = nil
	return r.dir
}

func (r *companionSource) Close() (err error) {
	if r.endTransfer != nil {
		r.endTransfer(true)
	}
	for _, c := range r.opened {
		err = errors.Join(err, c.Close())
	}
	r.opened = nil
	r.endTransfer = nil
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

func (s *snapshotFile) Close() error {
	err := s.SnapshotSink.Close()
	if _, missing := os.Stat(s.dir); err == nil && missing == nil { // Close also succeeds after Cancel.
		s.files.usedFallback.Store(false)
		s.files.removeUnlisted(s.ID())
	}
	return s.clean(err)
}

func (s *snapshotFile) Cancel() error { return s.clean(s.SnapshotSink.Cancel()) }

func (s *snapshotFile) clean(err error) error {
	defer s.files.prune()
	if err == nil {
		return nil
	}
	return errors.Join(err, os.RemoveAll(s.dir+companion.UnfinishedSuffix))
}

// companionSink is a snapshotFile that implements companion.Sink.
type companionSink struct{ *snapshotFile }

func (s companionSink) WriteCompanion(write companion.Writer) error {
	unfinished := s.dir + companion.UnfinishedSuffix
	file, err := os.OpenFile(filepath.Join(unfinished, companion.FileName), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	buffered := bufio.NewWriterSize(s.files.guard(file), 256<<10)
	err = write(s.dir, buffered)
	if err == nil {
		err = errors.Join(buffered.Flush(), file.Sync(), atomicfile.SyncDir(unfinished))
	}
	return errors.Join(err, file.Close())
}
