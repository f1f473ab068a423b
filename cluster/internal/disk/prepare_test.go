package disk

import (
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// restoreInto prepares a data directory, and returns its cluster ID.
func restoreInto(t *testing.T, path, nodeID string) string {
	t.Helper()
	id, err := NewDir{Path: path, NodeID: nodeID, Index: 9, Term: 2, Level: 1}.Prepare(strings.NewReader("state"))
	if err != nil {
		t.Fatal(err)
	}
	return id
}

func TestOfflineCommands_LeaveTheFilesToTheOwner(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	const user, group = 1234, 5678
	path := testutil.MemoryDir(t)
	if err := os.Chown(path, user, group); err != nil {
		t.Skip(err)
	}
	checkOwner := func(when string) {
		t.Helper()
		err := filepath.Walk(path, func(name string, info fs.FileInfo, err error) error {
			if err != nil {
				return err
			}
			if got := info.Sys().(*syscall.Stat_t); got.Uid != user || got.Gid != group {
				t.Errorf("%s: %s belongs to %d:%d, want %d:%d", when, name, got.Uid, got.Gid, user, group)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if _, err := (NewDir{Path: path}).Prepare(iotest.ErrReader(io.ErrUnexpectedEOF)); err == nil {
		t.Fatal("got no error for an unreadable backup")
	}
	checkOwner("after a failed restore")
	restoreInto(t, path, "n1")
	checkOwner("after a restore")
	if _, err := Detach(path); err != nil {
		t.Fatal(err)
	}
	checkOwner("after a detach")
}

func TestPrepare_SuggestsReplaceForAMembersDirectory(t *testing.T) {
	path := testutil.MemoryDir(t)
	want := "--replace " + restoreInto(t, path, "n1")
	_, err := NewDir{Path: path}.Prepare(strings.NewReader("state"))
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want one with %q", err, want)
	}
}

func TestOpen_RenamesAReplicaThatWasRestoredWithoutAnID(t *testing.T) {
	path := testutil.MemoryDir(t)
	original := restoreInto(t, path, "")
	d, err := Open(path, "n1", Bolt, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	defer d.Release()
	if id, _ := d.Read(ClusterIDFile); id == original {
		t.Errorf("got the cluster ID %s, which other copies may have too; want a new one", id)
	}
	store, err := raft.NewFileSnapshotStore(path, 1, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	snapshots, err := store.List()
	if err != nil || len(snapshots) != 1 {
		t.Fatalf("got %d snapshots and error %v, want one snapshot", len(snapshots), err)
	}
	if member := snapshots[0].Configuration.Servers[0].ID; member != "n1" || d.NodeID != "n1" {
		t.Errorf("got the member %q and the node ID %q, want n1", member, d.NodeID)
	}
}

func TestOpen_RenamesNoOtherReplica(t *testing.T) {
	named, used := testutil.MemoryDir(t), testutil.MemoryDir(t)
	restoreInto(t, named, "n2")
	restoreInto(t, used, "")
	if err := (&Dir{Path: used}).Write(LogStoreFile, Bolt); err != nil {
		t.Fatal(err)
	}
	for name, path := range map[string]string{"restored with an ID": named, "has run": used} {
		_, err := Open(path, "n1", Bolt, hclog.NewNullLogger())
		if err == nil || !strings.Contains(err.Error(), "belongs to node") {
			t.Errorf("%s: got error %v, want a refusal of the other ID", name, err)
		}
	}
}
