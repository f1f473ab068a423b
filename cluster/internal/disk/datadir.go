package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"uuid"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
	"github.com/kvctrl/kvctrl/registry"
)

// The contents of a data directory:
//
//	LOCK       held while a process uses the directory; names the process
//	VERSION    the format of the directory, a number that rises with the state's format level
//	node-id    the id of this replica
//	cluster-id the id of its cluster, once it belongs to one
//	log-store  "bolt" or "wal", written once there is a log that must not be lost
//	log.db     the bolt log, or
//	wal/       the raft-wal log
//	snapshots/ raft's snapshots
//	committed  the newest entry known to be committed (committed.go)
//	restored   the state is a backup's, and no leader has marked it as such yet (prepare.go)
//	erased     the last erasure that a purge has requested and the replica has done (coordinator/erasure)
//	peers.json the remaining members, written by an operator (peers.go)
//
// and what package cluster keeps there by itself:
//
//	founding   a promise to found a cluster, while it binds the node
//	member     the node has certainly been a member
//	join       the --join list with which it last ran as one
//	removed    the node was removed from its cluster
//	copied     the directory is a copy of a running member's (detach.go)
//	divergence what the consistency checks have found, and the latest repairs (internal/divergence)
const (
	VersionFile    = "VERSION"
	NodeIDFile     = "node-id"
	ClusterIDFile  = "cluster-id"
	LogStoreFile   = "log-store"
	BoltFile       = "log.db"
	WALDir         = "wal"
	SnapshotDir    = "snapshots"
	RemovedFile    = "removed"
	DivergenceFile = "divergence"

	// Version is the format of a new directory, and NewestVersion the newest that
	// this program reads. Builds before the first release used 1; their bolt
	// logs did not store large entries in pieces (internal/osutil/boltlog).
	Version       = 2
	NewestVersion = Version + registry.NewestLevel - registry.Level1
)

// Dir is an open, locked data directory.
type Dir struct {
	Path   string
	NodeID string
	// LogStore is the kind of log that had entries when the directory was opened, "" if there
	// were none. If it is set, a missing log is a loss and not a new node.
	LogStore string
	// Lock keeps other processes out until it is released.
	*dirlock.Lock
}

// IDPattern is what the ids of nodes and clusters look like.
var IDPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

// Open creates or opens the data directory, locks it, and determines the node ID. If the requested node ID is "", Open
// uses the stored ID or generates one. logStore is Bolt or WAL.
func Open(dataDir, nodeID, logStore string, log hclog.Logger) (_ *Dir, err error) {
	path, err := filepath.Abs(dataDir)
	if err != nil {
		return nil, DirError(dataDir, "%w", err)
	}
	if info, err := os.Stat(path); err == nil && !info.IsDir() {
		return nil, DirError(path, "the path is a file; set --data-dir to a directory")
	}
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, DirError(path,
			"cannot be created (%w); create it with user id %d as its owner, or choose another "+
				"directory with --data-dir", err, os.Geteuid())
	}
	d := &Dir{Path: path}
	d.Lock, err = dirlock.Acquire(path)
	var held *dirlock.HeldError
	switch {
	case errors.As(err, &held) && held.PID == os.Getpid():
		return nil, DirError(path,
			"in use by another replica in this process (%d); give each replica its own --data-dir", held.PID)
	case errors.As(err, &held) && held.PID != 0:
		return nil, DirError(path,
			"in use by process %d; stop that process, or choose another directory with --data-dir", held.PID)
	case errors.As(err, &held):
		return nil, DirError(path,
			"in use by another process; stop that process, or choose another directory with --data-dir")
	case errors.Is(err, syscall.EMFILE), errors.Is(err, syscall.ENFILE):
		return nil, DirError(path, "cannot be opened: %w (check ulimit -n)", err)
	case err != nil:
		return nil, DirError(path,
			"cannot be used by user id %d (%w); make that user the owner of it and its files (chown -R), or choose "+
				"another directory with --data-dir", os.Geteuid(), err)
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, d.Release())
		}
	}()
	if err := d.checkVersion(); err != nil {
		return nil, err
	}
	if err := d.readLogStore(logStore); err != nil {
		return nil, err
	}
	if err := d.ensureNodeID(nodeID); err != nil {
		return nil, err
	}
	if err := d.checkClusterID(); err != nil {
		return nil, err
	}
	return d, d.removeUnfinished(log)
}

// DirError returns an ErrDataDir that names the directory.
func DirError(path, format string, args ...any) error {
	return fmt.Errorf("%w %q: %w", ErrDataDir, path, fmt.Errorf(format, args...))
}

// File returns the path of a file in the directory.
func (d *Dir) File(name string) string { return filepath.Join(d.Path, name) }

// Read returns the text of a small file, "" if there is none.
func (d *Dir) Read(name string) (string, error) {
	b, err := os.ReadFile(d.File(name))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", DirError(d.Path, "%w", err)
	}
	text := strings.TrimSpace(string(b))
	if text == "" {
		return "", DirError(d.Path, "file %s is empty; restore its content, or start with an empty directory", name)
	}
	return text, nil
}

// Write replaces a small file atomically: after a crash, either the old or the new one is
// there.
func (d *Dir) Write(name, text string) error {
	if err := atomicfile.Write(d.File(name), []byte(text+"\n")); err != nil {
		return DirError(d.Path, "cannot write %s: %w", name, err)
	}
	return nil
}

// Remove deletes a small file. It is no error if the file does not exist.
func (d *Dir) Remove(name string) error {
	err := os.Remove(d.File(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return d.syncChange(err, "cannot remove %s", name)
}

// syncChange makes a change to the directory's files durable. err is the result of the change, and failure describes
// the change for an error message.
func (d *Dir) syncChange(err error, failure, name string) error {
	if err == nil {
		err = atomicfile.SyncDir(d.Path)
	}
	if err != nil {
		return DirError(d.Path, failure+": %w", name, err)
	}
	return nil
}

// checkVersion refuses a directory written by a newer program, and one that is not a data
// directory at all: --data-dir /home should not fill /home.
func (d *Dir) checkVersion() error {
	text, err := d.Read(VersionFile)
	if err != nil {
		return err
	}
	if text == "" {
		const hint = " but no VERSION file, so it is not a kvctrl data directory; set --data-dir to an empty " +
			"or new directory"
		if err := d.mustBeEmpty(hint); err != nil {
			return err
		}
		return d.Write(VersionFile, strconv.Itoa(Version))
	}
	version, err := strconv.Atoi(text)
	switch {
	case err != nil || version < 1:
		return DirError(d.Path, "the %s file contains %q, want a number", VersionFile, text)
	case version > NewestVersion:
		return DirError(d.Path,
			"format level %d was written by a newer kvctrld, and this version reads levels up to %d; "+
				"use the newer version", version-Version+registry.Level1, registry.NewestLevel)
	case version < Version:
		return DirError(d.Path,
			"format %d was written by a build before the first release, and this version reads format %d; set "+
				"--data-dir to an empty directory. The replica then gets its state from the other replicas or, if it "+
				"is the only one, from its workers", version, Version)
	}
	return nil
}

// mustBeEmpty returns an error that names a file in the directory, followed by the hint, if there is one.
func (d *Dir) mustBeEmpty(hint string) error {
	entries, err := os.ReadDir(d.Path)
	if err != nil {
		return DirError(d.Path, "%w", err)
	}
	for _, e := range entries {
		switch e.Name() {
		case dirlock.FileName, VersionFile + atomicfile.TempSuffix, "lost+found": // A new file system has lost+found.
		default:
			return DirError(d.Path, "contains %q%s", e.Name(), hint)
		}
	}
	return nil
}

// readLogStore refuses a log store other than the one that holds the log, because the log
// would appear to be empty.
func (d *Dir) readLogStore(want string) error {
	have, err := d.Read(LogStoreFile)
	if err != nil {
		return err
	}
	if have != "" && have != want {
		return DirError(d.Path, "the log store is %q, not %q; start with --log-store=%s", have, want, have)
	}
	d.LogStore = have
	return nil
}

// ensureNodeID reads the node ID from the directory, or stores it there.
func (d *Dir) ensureNodeID(want string) error {
	have, err := d.Read(NodeIDFile)
	if err != nil {
		return err
	}
	switch {
	case have != "" && !IDPattern.MatchString(have):
		return DirError(d.Path,
			"the %s file contains %q, which is not a valid node id; write the correct id to the file", NodeIDFile, have)
	case have != "" && want != "" && want != have:
		_, err := uuid.Parse(have)
		if isGenerated := err == nil; !isGenerated || !d.isUnusedRestore() {
			return DirError(d.Path,
				"belongs to node %q, not %q; start without --node-id, or with an empty --data-dir for a new node",
				have, want)
		}
		if err := d.renameOnlyMember(have, want); err != nil {
			return err
		}
	case have != "":
		d.NodeID = have
		return nil
	case d.LogStore != "" && want == "":
		return DirError(d.Path,
			"contains a log, but the %s file is missing; set --node-id to the node that the directory belongs to",
			NodeIDFile)
	case want == "":
		want = uuid.New().String()
	}
	d.NodeID = want
	return d.Write(NodeIDFile, want)
}

func (d *Dir) checkClusterID() error {
	id, err := d.Read(ClusterIDFile)
	if err == nil && id != "" && !IDPattern.MatchString(id) {
		err = DirError(d.Path,
			"the %s file contains %q, which is not a valid cluster id; copy the file from another replica "+
				"of the cluster", ClusterIDFile, id)
	}
	return err
}

// removeUnfinished removes snapshots that a crash interrupted. raft warns about them each
// time it lists snapshots, and never removes them.
func (d *Dir) removeUnfinished(log hclog.Logger) error {
	unfinished, err := fs.Glob(os.DirFS(d.File(SnapshotDir)), "*.tmp")
	for _, name := range unfinished {
		path := filepath.Join(d.File(SnapshotDir), name)
		if err := os.RemoveAll(path); err != nil {
			return DirError(d.Path, "cannot remove an unfinished snapshot: %w", err)
		}
		log.Info("removed an unfinished snapshot from the data directory", "path", path)
	}
	return err
}

// LogBytes returns the size of the log on disk.
func (d *Dir) LogBytes() int64 {
	var sum int64
	for _, name := range []string{BoltFile, WALDir} {
		// A file that disappears meanwhile takes no space.
		_ = filepath.WalkDir(d.File(name), func(_ string, e fs.DirEntry, err error) error {
			if err != nil || e.IsDir() {
				return nil
			}
			if info, err := e.Info(); err == nil {
				sum += info.Size()
			}
			return nil
		})
	}
	return sum
}
