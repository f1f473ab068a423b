package cluster

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// TestRestart_ResumesInterruptedBootstrap tests that a single node that crashed after storing its first term, but
// before its first entry, bootstraps again. A stored vote proves that it once had a log, so then it must not.
func TestRestart_ResumesInterruptedBootstrap(t *testing.T) {
	for name, voted := range map[string]bool{"without a vote": false, "with a vote": true} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				r := newSim(t, simOptions{fakeFSM: true}).addEmpty("n1", 1)
				store := r.disk.open()
				testutil.Must(t, store.SetUint64(raftTermKey, 1))
				if voted {
					testutil.Must(t, store.SetUint64(raftVoteKey, 1))
					wantEqual(t, "members", len(r.start().node().configuration().Servers), 0)
					return
				}
				r.disk.setFile(disk.LogStoreFile, disk.Bolt)
				waitFor(t, "ready", r.start().node().Ready)
				mustPropose(t, r.node(), "cmd:1")
			})
		})
	}
}

// TestRestart_FounderResumesInterruptedBootstrap tests that the replica that coordinates the bootstrap of three also
// recovers from a crash between its first term and its first entry.
func TestRestart_FounderResumesInterruptedBootstrap(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.addThreeEmpty()
		for _, r := range c.replicas() {
			r.disk.setFile(members.AttemptFile, string(newAttempt("c1", "n1", "n2", "n3")))
		}
		n1.disk.setFile(disk.ClusterIDFile, "c1")
		testutil.Must(t, n1.disk.open().SetUint64(raftTermKey, 1))
		c.startAll()
		c.waitMembers(n1, n2, n3)
	})
}

// TestRestart_SnapshotWithoutLog tests that a directory with a snapshot but no log is valid only if it was restored
// from a backup, whose terms it then continues. Otherwise the node has lost its vote.
func TestRestart_SnapshotWithoutLog(t *testing.T) {
	const backupTerm = 7
	restore := func() Options {
		dir := NewDir{Path: testutil.MemoryDir(t), Index: 5, Term: backupTerm, Level: registry.Level1}
		_, err := dir.Prepare(bytes.NewReader(mustMarshal(fakeSnapshot{Applied: 5, Commands: []string{"cmd:1"}})))
		testutil.Must(t, err)
		return testOptions(t, dir.Path)
	}

	o := restore()
	n := mustOpen(t, o)
	waitFor(t, "ready", n.Ready)
	wantCommands(t, o.FSM.(*fakeFSM), "cmd:1")
	wantAtLeast(t, "term", n.Term(), backupTerm+1)
	mustClose(t, n)

	o = restore()
	testutil.Must(t, os.Remove(filepath.Join(o.DataDir, disk.RestoredFile)))
	wantError(t, "Open without the restore marker", openError(t, o), ErrDamaged, "the vote is of term 0")
}
