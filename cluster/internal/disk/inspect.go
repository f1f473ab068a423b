package disk

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
)

// StoppedDir describes the data directory of a stopped replica.
type StoppedDir struct {
	NodeID, ClusterID string
	LogStore          string // "" if it has had no entries
	LogBytes          int64
	Snapshots         []*raft.SnapshotMeta // the newest first
	FirstLog, LastLog uint64               // 0: none
	Committed         uint64               // index of the newest entry known to be committed; 0 if unknown
	Servers           []raft.Server        // members, as far as this replica knows
}

// ReadDir reads a data directory without changing it, and brings the state machine, which has to
// be new, to its state: the newest snapshot that can be read, and the log up to the newest entry
// that is known to be committed, or all of it.
func ReadDir(path string, state raft.BatchingFSM) (d *StoppedDir, err error) {
	release, err := dirlock.AcquireShared(path)
	if held, ok := errors.AsType[*dirlock.HeldError](err); ok {
		return nil, DirError(path,
			"in use by process %d: use kvctrld backup or kvctrld status, or stop that process", held.PID)
	}
	if err != nil {
		return nil, DirError(path, "%w", err)
	}
	defer release()
	files := &Dir{Path: path}
	if version, err := files.Read(VersionFile); err != nil || version == "" {
		return nil, errors.Join(DirError(path, "not a kvctrl data directory: it has no %s file", VersionFile), err)
	}
	d = &StoppedDir{}
	for name, to := range map[string]*string{
		NodeIDFile: &d.NodeID, ClusterIDFile: &d.ClusterID, LogStoreFile: &d.LogStore,
	} {
		*to, err = files.Read(name)
		if err != nil {
			return nil, err
		}
	}
	d.LogBytes = files.LogBytes()
	committed, _ := readCommitted(files.File(CommittedFile)) // Ignore a damaged file, as a replica does.
	d.Committed = committed.Index
	from, err := d.readSnapshot(files, state)
	if err != nil {
		return nil, DirError(path, "%w", err)
	}
	if err := d.readLog(files, from, state); err != nil {
		return nil, DirError(path, "%w", err)
	}
	return d, nil
}

// readSnapshot restores the newest snapshot that can be read, and returns its index.
func (d *StoppedDir) readSnapshot(files *Dir, state raft.BatchingFSM) (index uint64, err error) {
	dir := os.DirFS(files.File(SnapshotDir))
	metas, err := fs.Glob(dir, "*[0-9]/meta.json")
	if err != nil {
		return 0, err
	}
	for _, name := range metas {
		var m raft.SnapshotMeta
		text, err := fs.ReadFile(dir, name)
		if err == nil {
			err = json.Unmarshal(text, &m)
		}
		if err == nil {
			d.Snapshots = append(d.Snapshots, &m)
		}
	}
	slices.SortFunc(d.Snapshots, func(a, b *raft.SnapshotMeta) int {
		return int(int64(b.Index) - int64(a.Index))
	})
	var faults []error
	for _, m := range d.Snapshots {
		f, err := dir.Open(m.ID + "/" + stateFile)
		if err == nil {
			err = errors.Join(state.Restore(f), f.Close())
		}
		if err == nil {
			d.Servers = m.Configuration.Servers
			return m.Index, nil
		}
		faults = append(faults, fmt.Errorf("snapshot %s: %w", m.ID, err))
	}
	return 0, errors.Join(faults...)
}

// readLog applies the entries after the snapshot, whose index is from.
func (d *StoppedDir) readLog(files *Dir, from uint64, state raft.BatchingFSM) (err error) {
	if d.LogStore == "" {
		return nil
	}
	store, err := openToRead(files, d.LogStore)
	if err != nil {
		return fmt.Errorf("the log cannot be read: %w", err)
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	err = Guard(func() error {
		d.FirstLog, err = store.FirstIndex()
		if err == nil {
			d.LastLog, err = store.LastIndex()
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("%w: the log cannot be read: %w", ErrDamaged, err)
	}
	return Guard(func() error { return d.applyEntries(store, from, state) })
}

// applyEntries applies the entries after snapshotIndex: up to the commit index if that is known, and otherwise all.
func (d *StoppedDir) applyEntries(store LogStore, snapshotIndex uint64, state raft.BatchingFSM) error {
	last := d.LastLog
	if d.Committed > 0 {
		last = min(last, max(d.Committed, snapshotIndex))
	}
	hasGap := d.FirstLog > snapshotIndex+1
	if hasGap && last > snapshotIndex {
		return fmt.Errorf(
			"%w: the log begins with entry %d, and the newest snapshot that can be read ends with entry %d",
			ErrDamaged, d.FirstLog, snapshotIndex)
	}
	if newest := max(d.LastLog, snapshotIndex); d.Committed > newest {
		return fmt.Errorf("%w: entry %d was committed, but the log and the snapshots end with entry %d",
			ErrDamaged, d.Committed, newest)
	}
	if d.FirstLog == 0 {
		return nil // The log is empty.
	}
	for i := snapshotIndex + 1; i <= last; i++ {
		entry := new(raft.Log)
		if err := store.GetLog(i, entry); err != nil {
			return fmt.Errorf("entry %d: %w", i, err)
		}
		switch entry.Type {
		case raft.LogConfiguration:
			d.Servers = raft.DecodeConfiguration(entry.Data).Servers
		case raft.LogCommand:
		default:
			continue
		}
		if err := fsm.Rejection(state.ApplyBatch([]*raft.Log{entry})[0]); err != nil {
			return err
		}
	}
	return nil
}

// openToRead opens a log without changing it. raft-wal can only be opened for writing, so openToRead opens a copy. The
// copy's files are unlinked as soon as they are open, so nothing is left behind if the process is killed.
func openToRead(files *Dir, kind string) (LogStore, error) {
	from := Dir{Path: files.Path, LogStore: kind}
	if kind == WAL {
		tmp, err := os.MkdirTemp("", "kvctrl-inspect-")
		if err != nil {
			return nil, err
		}
		defer os.RemoveAll(tmp)
		if err := os.CopyFS(filepath.Join(tmp, WALDir), os.DirFS(files.File(WALDir))); err != nil {
			return nil, err
		}
		from.Path = tmp
	}
	store, _, err := from.openLog(kind, true, hclog.NewNullLogger())
	return store, err
}
