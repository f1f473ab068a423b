package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
	"uuid"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/dirlock"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
	"github.com/kvctrl/kvctrl/registry"
)

// RestoredFile marks a data directory whose state comes from a backup, until a leader has recorded that fact in the
// log.
const RestoredFile = "restored"

// placeholderAddr stands in for the replica's Raft address, which is unknown during an offline restore. The replica
// replaces it with its real address when it becomes the leader.
const placeholderAddr = "127.0.0.1:9400"

// NewDir describes a data directory to create from a backup.
type NewDir struct {
	Path        string
	NodeID      string // generated if empty
	Index, Term uint64 // the last log entry that the snapshot includes
	Level       int    // the snapshot's format level
}

// Prepare creates the data directory of a new single-replica cluster from a snapshot, and returns the new cluster ID.
// Other replicas can then join as usual. The directory must be missing or empty. The VERSION file is written last,
// because a replica refuses to start without it, and so never uses an incomplete restore.
func (d NewDir) Prepare(snapshot io.Reader) (clusterID string, err error) {
	if d.NodeID == "" {
		d.NodeID = uuid.New().String()
	} else if !IDPattern.MatchString(d.NodeID) {
		return "", fmt.Errorf(
			"node id %q: want 1 to 64 letters, digits, dots, dashes or underscores, the first a letter or digit",
			d.NodeID)
	}
	if err := os.MkdirAll(d.Path, 0o700); err != nil {
		return "", DirError(d.Path, "%w", err)
	}
	files := &Dir{Path: d.Path}
	hint := ": a backup can only be restored into an empty directory"
	if id, _ := files.Read(ClusterIDFile); id != "" {
		hint += ". This one belongs to a cluster; if that is running, use --replace " + id + " instead of --data-dir"
	}
	if err := files.mustBeEmpty(hint); err != nil {
		return "", err
	}
	lock, err := dirlock.Acquire(d.Path)
	if err != nil {
		return "", DirError(d.Path, "%w", err)
	}
	defer func() { err = errors.Join(err, giveToOwner(d.Path), lock.Release()) }()
	defer func() {
		if err != nil { // Leave the directory empty, so that the restore can be retried.
			for _, name := range []string{SnapshotDir, NodeIDFile, ClusterIDFile, RestoredFile, VersionFile} {
				err = errors.Join(err, os.RemoveAll(files.File(name)))
			}
		}
	}()
	if err := d.writeSnapshot(snapshot); err != nil {
		return "", DirError(d.Path, "%w", err)
	}
	clusterID = uuid.New().String()
	for _, f := range [][2]string{
		{NodeIDFile, d.NodeID}, {ClusterIDFile, clusterID}, {RestoredFile, time.Now().UTC().Format(time.RFC3339)},
		// VERSION is offset from the format level: level 1 is stored as Version, and each later level adds one.
		{VersionFile, strconv.Itoa(Version + d.Level - registry.Level1)},
	} {
		if err := files.Write(f[0], f[1]); err != nil {
			return "", err
		}
	}
	return clusterID, nil
}

// writeSnapshot stores the state as a Raft snapshot whose configuration lists this node as the only voter.
func (d NewDir) writeSnapshot(from io.Reader) error {
	store, err := raft.NewFileSnapshotStoreWithLogger(d.Path, 2, hclog.NewNullLogger())
	if err != nil {
		return err
	}
	address, transport := raft.NewInmemTransport(placeholderAddr)
	defer transport.Close()
	only := raft.Configuration{Servers: []raft.Server{
		{Suffrage: raft.Voter, ID: raft.ServerID(d.NodeID), Address: address},
	}}
	sink, err := store.Create(raft.SnapshotVersionMax, d.Index, d.Term, only, 1, transport)
	if err != nil {
		return err
	}
	guard := &diskspace.Guard{Writer: sink, Path: d.Path, Reserve: diskspace.ReserveAt(d.Path)}
	if _, err := io.Copy(guard, from); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	if err := sink.Close(); err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Join(d.Path, SnapshotDir))
}

// isUnusedRestore reports whether Prepare has created the directory, and no replica has run on it yet.
func (d *Dir) isUnusedRestore() bool {
	restored, _ := d.Read(RestoredFile)
	return restored != "" && d.LogStore == "" && d.LogBytes() == 0
}

// renameOnlyMember replaces the node ID that Prepare generated with nodeID in the snapshot's metadata. It also assigns
// a new cluster ID, so that copies of the directory that start with different node IDs are not mistaken for one
// cluster.
func (d *Dir) renameOnlyMember(generated, nodeID string) error {
	metas, err := fs.Glob(os.DirFS(d.Path), SnapshotDir+"/*/meta.json")
	if err != nil {
		return DirError(d.Path, "%w", err)
	}
	for _, name := range metas {
		meta, err := d.Read(name)
		if err != nil {
			return err
		}
		if err := d.Write(name, strings.ReplaceAll(meta, generated, nodeID)); err != nil {
			return err
		}
		if err := atomicfile.SyncDir(filepath.Dir(d.File(name))); err != nil {
			return DirError(d.Path, "%w", err)
		}
	}
	return d.Write(ClusterIDFile, uuid.New().String())
}
