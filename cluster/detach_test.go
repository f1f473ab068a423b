package cluster

import (
	"errors"
	"os"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// TestDetach_TurnsCopyIntoNewCluster tests that a copy of a member's data directory can run only after Detach. It then
// forms a separate cluster with the same state.
func TestDetach_TurnsCopyIntoNewCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startRealCluster(t, realOptions{fakeFSM: true, network: memnet.New(1)})
		c.waitMembers()
		mustPropose(t, c.waitLeader(), "cmd:shared")
		waitCommand(t, c.fake("n3"), "cmd:shared")
		_, err := Detach(c.dirs["n3"])
		wantError(t, "Detach of a directory in use", err, ErrDataDir)
		_, err = Detach(t.TempDir())
		wantError(t, "Detach of an empty directory", err, ErrDataDir)

		c.close("n3")
		c.dirs["copy"] = testutil.MemoryDir(t)
		testutil.Must(t, os.CopyFS(c.dirs["copy"], os.DirFS(c.dirs["n3"])))
		c.open("n3", "n1", "n2", "n3")
		c.waitMembers()
		openCopy := func() *Node {
			o := c.options("copy")
			o.NodeID, o.BootstrapExpect, o.OnFatal = "n3", 3, func(error) {}
			return mustOpen(t, o)
		}
		rejected := openCopy()
		waitUntil(t, "the copy is rejected", func() bool { return errors.Is(rejected.Ready(), ErrDataDir) })
		mustClose(t, rejected)

		newID, err := Detach(c.dirs["copy"])
		testutil.Must(t, err)
		detached := openCopy()
		waitFor(t, "ready", detached.Ready)
		if got := detached.Identity().ClusterID; got != newID || got == realClusterID {
			t.Errorf("got cluster ID %q, want the new ID %q", got, newID)
		}
		mustPropose(t, detached, "cmd:detached")
		mustPropose(t, c.waitLeader(), "cmd:original")
		waitCommand(t, c.fake("n3"), "cmd:original")
		wantCommands(t, detached.opts.FSM.(*fakeFSM), "cmd:shared", "cmd:detached")
		wantCommands(t, c.fake("n3"), "cmd:shared", "cmd:original")
	})
}
