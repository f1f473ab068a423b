package cluster

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// stoppedCluster returns a stopped cluster of three, and the commands that it committed. Some are in a snapshot.
func stoppedCluster(t *testing.T, store string) (c *realCluster, commands []string) {
	t.Helper()
	c = startRealCluster(t, realOptions{
		fakeFSM: true, network: memnet.New(1), tune: func(o *Options) { o.LogStore = store },
	})
	c.waitMembers()
	for i := range 100 {
		commands = append(commands, fmt.Sprintf("cmd:%d", i))
		mustPropose(t, c.waitLeader(), commands[i])
		if i == 40 {
			for _, n := range c.nodes() {
				testutil.Must(t, n.Snapshot(t.Context()))
			}
		}
	}
	waitCommand(t, c.fake("n1"), commands[99])
	for _, n := range c.nodes() {
		c.close(n.id)
	}
	return c, commands
}

func writePeersFile(t *testing.T, dir, text string) {
	t.Helper()
	mustWrite(t, filepath.Join(dir, disk.PeersFile), text)
}

// TestRecovery_OneOfThree tests that peers.json turns a sole survivor into a single-node cluster with the same state
// and cluster ID, which new replicas can join. The file is used only once.
//
//test:race nightly
func TestRecovery_OneOfThree(t *testing.T) {
	for _, store := range []string{LogStoreBolt, LogStoreWAL} {
		t.Run(store, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c, commands := stoppedCluster(t, store)
				writePeersFile(t, c.dirs["n1"], `[{"id": "n1", "address": "n1:9400"}]`)
				n1 := c.open("n1", "n1", "n2", "n3")
				c.waitMembers()
				wantCommands(t, c.fake("n1"), commands...)
				wantEqual(t, "cluster ID", n1.Identity().ClusterID, realClusterID)
				mustPropose(t, n1, "cmd:recovered")
				for name, want := range map[string]error{disk.PeersFile: os.ErrNotExist, disk.UsedPeersFile: nil} {
					_, err := os.Stat(filepath.Join(c.dirs["n1"], name))
					wantError(t, "stat "+name, err, want)
				}

				c.close("n1")
				c.open("n1", "n1", "n2", "n3")
				c.waitMembers()
				c.dirs["n2"] = testutil.MemoryDir(t)
				waitFor(t, "n2 has joined", c.open("n2", "n1").Ready)
				wantCommands(t, c.fake("n2"), append(commands, "cmd:recovered")...)
			})
		})
	}
}

// TestRecovery_TwoOfThree tests that two survivors with the same peers.json form a cluster of two.
func TestRecovery_TwoOfThree(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, commands := stoppedCluster(t, LogStoreBolt)
		for _, id := range []string{"n1", "n3"} {
			writePeersFile(t, c.dirs[id], `[{"id": "n1", "address": "n1:9400"}, {"id": "n3", "address": "n3:9400"}]`)
			c.open(id)
		}
		c.waitMembers()
		wantCommands(t, c.fake("n1"), commands...)
		mustPropose(t, c.waitLeader(), "cmd:recovered")
		wantEqual(t, "cluster ID", c.node("n3").Identity().ClusterID, realClusterID)
	})
}

// TestRecovery_FailsSafely tests that a recovery fails without harming the data if peers.json is invalid, an entry
// cannot be applied, or there is no state to recover.
func TestRecovery_FailsSafely(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, commands := stoppedCluster(t, LogStoreBolt)
		dir := c.dirs["n1"]
		for _, tt := range []struct{ name, peers, want string }{
			{"not JSON", `n1`, "is not valid"},
			{"empty list", `[]`, "at least one voter"},
			{"without this node", `[{"id": "n2", "address": "n2:9400"}]`, `does not list this node, "n1"`},
			{"duplicate", `[{"id": "n1", "address": "a:1"}, {"id": "n1", "address": "b:1"}]`, "duplicate ID"},
		} {
			writePeersFile(t, dir, tt.peers)
			wantError(t, tt.name, openError(t, c.options("n1")), ErrDataDir, disk.PeersFile, tt.want)
		}

		// A recovery compacts the log, so it would silently drop an entry that this build cannot apply.
		writePeersFile(t, dir, `[{"id": "n1", "address": "n1:9400"}]`)
		o := c.options("n1")
		o.FSM = &refusingFSM{fakeFSM: &fakeFSM{}, command: commands[70]}
		wantError(t, "unsupported entry", openError(t, o), ErrDataDir, "cannot apply peers.json", "entry ")
		_, err := os.Stat(filepath.Join(dir, disk.PeersFile))
		wantError(t, "stat peers.json after the failed recovery", err, nil)
		c.open("n1")
		c.waitMembers()
		wantCommands(t, c.fake("n1"), commands...)

		empty := c.options("n9")
		mustWrite(t, filepath.Join(empty.DataDir, disk.VersionFile), fmt.Sprintln(disk.Version))
		writePeersFile(t, empty.DataDir, `[{"id": "n9", "address": "n9:9400"}]`)
		wantError(t, "empty directory", openError(t, empty), ErrDataDir, "peers.json", "no initial state")
	})
}

// refusingFSM cannot apply one command.
type refusingFSM struct {
	*fakeFSM
	command string
}

func (f *refusingFSM) ApplyBatch(logs []*raft.Log) []any {
	out := f.fakeFSM.ApplyBatch(logs)
	if i := slices.IndexFunc(logs, func(l *raft.Log) bool { return bytes.Equal(l.Data, []byte(f.command)) }); i >= 0 {
		out[i] = &fsm.RejectedError{}
	}
	return out
}

// TestRecovery_ToleratesErrorResults tests that an entry that is applied with an error as its result does not fail a
// recovery.
func TestRecovery_ToleratesErrorResults(t *testing.T) {
	m := &recoveryMachine{StateMachine: &fakeFSM{}}
	m.Apply(&raft.Log{Index: 1, Data: []byte(failingCommand)})
	if _, err := m.Snapshot(); err != nil {
		t.Errorf("Snapshot: got %v, want success", err)
	}
}
