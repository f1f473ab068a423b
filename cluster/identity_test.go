package cluster

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestClusterID_SingleNode tests that a single node keeps its cluster ID across restarts, generates one if the file is
// missing, and rejects a malformed one.
func TestClusterID_SingleNode(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	file := filepath.Join(o.DataDir, disk.ClusterIDFile)
	start := func() string {
		t.Helper()
		o.FSM = &fakeFSM{}
		n := mustOpen(t, o)
		waitFor(t, "ready", n.Ready)
		id := n.Identity().ClusterID
		mustClose(t, n)
		b, err := os.ReadFile(file)
		if err != nil || id == "" || strings.TrimSpace(string(b)) != id {
			t.Fatalf("cluster ID file: got %q, %v, want the node's non-empty ID %q", b, err, id)
		}
		return id
	}
	first := start()
	wantEqual(t, "cluster ID after a restart", start(), first)
	testutil.Must(t, os.Remove(file))
	if got := start(); got == first {
		t.Errorf("after deleting the file: got the old ID %q, want a new one", first)
	}
	testutil.Must(t, os.WriteFile(file, []byte("no id\n"), 0o600))
	wantError(t, "Open with a malformed ID", openError(t, o), ErrDataDir, disk.ClusterIDFile)
}

// TestClusterID_PreventsBootstrap tests that a node with a cluster ID but no log waits for that cluster's leader
// instead of bootstrapping.
func TestClusterID_PreventsBootstrap(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	dir, err := disk.Open(o.DataDir, o.NodeID, LogStoreBolt, testLogger(t))
	testutil.Must(t, err)
	testutil.Must(t, errors.Join(dir.Write(disk.ClusterIDFile, "c"), dir.Release()))
	n := mustOpen(t, o)
	if s := n.configuration().Servers; len(s) != 0 || n.Identity().ClusterID != "c" {
		t.Errorf("got members %v in cluster %q, want none in \"c\"", s, n.Identity().ClusterID)
	}
	mustClose(t, n)
}

// TestClusterID_MissingOnMember tests that a member of a larger cluster does not start without its cluster ID file.
func TestClusterID_MissingOnMember(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		r := newSim(t, simOptions{fakeFSM: true}).addVoters(2)[0]
		r.disk.setFile(disk.ClusterIDFile, "")
		wantError(t, "start", r.tryStart(), ErrDataDir, disk.ClusterIDFile)
	})
}
