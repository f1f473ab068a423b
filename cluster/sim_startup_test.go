package cluster

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// waitFirstRead polls a node that has just started until it serves a read. It returns that read, and how long it took.
func (c *simCluster) waitFirstRead(node *simNode) (f Freshness, took time.Duration) {
	c.t.Helper()
	for begin := time.Now(); ; {
		f, err := node.Read(context.Background(), Read{})
		took := time.Since(begin)
		switch {
		case err == nil:
			return f, took
		case !errors.Is(err, ErrStarting):
			c.t.Fatalf("read on %s, %v after its start: got %v, want success or ErrStarting", node.NodeID(), took, err)
		case took > 10*time.Second:
			c.t.Fatalf("read on %s: got %v, want success within 10s\n%s", node.NodeID(), err, c.describe())
		}
		time.Sleep(time.Millisecond)
	}
}

// TestSim_RestartedReplicaCatchesUpBeforeReads tests that a restarted replica's first read includes every write that
// was acknowledged before it started.
//
//test:tier gate
func TestSim_RestartedReplicaCatchesUpBeforeReads(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
		c.commitNoop()
		c.load.start()
		for range 3 {
			for _, r := range c.replicas() {
				time.Sleep(2 * time.Second)
				r.crash()
				time.Sleep(c.randomDuration(time.Second))
				acked := c.history.ackedIndex()
				r.start()
				f, took := c.waitFirstRead(r.node())
				wantAtLeast(t, "index of the first read on "+r.id, f.Index, acked)
				wantAtMost(t, "time until the first read on "+r.id, took, time.Second)
			}
		}
	})
}

// TestSim_LoneSurvivorServesReads tests that a replica that restarts without a quorum soon serves reads, from a state
// at least as new as before its crash.
//
//test:tier gate
func TestSim_LoneSurvivorServesReads(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 2, latency: time.Millisecond})
		c.commitNoop()
		c.load.start()
		time.Sleep(5 * time.Second)
		survivor := c.followers()[0].replica
		lastRead := mustRead(t, survivor.node(), Read{})
		c.load.stop()
		c.crashAll()
		for range 2 {
			survivor.start()
			f, took := c.waitFirstRead(survivor.node())
			wantAtLeast(t, "index of the first read", f.Index, lastRead.Index)
			wantAtMost(t, "time until the first read", took, survivor.node().leaderlessLimit()+100*time.Millisecond)
			survivor.crash()
		}
		c.startAll()
		c.waitConverged()
	})
}

// TestSim_DeposedLeaderCannotConfirmCatchUp tests that a starting replica does not trust the commit index of a leader
// that a majority no longer confirms. That leader's disk hangs, so it has not noticed its successor.
//
//test:tier gate
func TestSim_DeposedLeaderCannotConfirmCatchUp(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 5, replicas: 5, latency: time.Millisecond, tune: noSnapshots})
		c.commitNoop()
		c.waitConverged()
		old, restarted := c.waitLeader(), c.followers()[0].replica
		restarted.crash()
		release := old.replica.disk.hang()
		go func() { _, _ = old.Propose(context.Background(), old.termBegin(old.Term())) }() // blocks Raft's main loop
		time.Sleep(10 * time.Millisecond)
		both := []string{old.NodeID(), restarted.id}
		c.net.Partition(both, c.idsExcept(both...))
		newer := c.commitNoop().Index // on the majority side

		restarted.start()
		node := restarted.node()
		time.Sleep(node.leaderlessLimit() - 100*time.Millisecond)
		wantEqual(t, "leader of the restarted replica", node.Status().Leader.NodeID, old.id)
		_, err := node.Read(t.Context(), Read{})
		wantError(t, "read under the deposed leader", err, ErrStarting)

		c.net.HealAll()
		f, _ := c.waitFirstRead(node)
		wantAtLeast(t, "index of the first read", f.Index, newer)
		release()
		c.waitConverged()
	})
}

// TestSim_UnknownCommitIndexBlocksReads tests that a replica whose stored commit index is missing, or does not match
// its log, applies nothing and serves no reads until there is a leader.
//
//test:tier gate
func TestSim_UnknownCommitIndexBlocksReads(t *testing.T) {
	for name, record := range map[string]func(disk.EntryID) disk.EntryID{
		"no record":    func(disk.EntryID) disk.EntryID { return disk.EntryID{} },
		"another term": func(e disk.EntryID) disk.EntryID { return disk.EntryID{Index: e.Index, Term: e.Term + 1} },
		"beyond the log": func(e disk.EntryID) disk.EntryID {
			return disk.EntryID{Index: e.Index + 1000, Term: e.Term}
		},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 4, latency: time.Millisecond, tune: noSnapshots})
				c.commitNoop()
				c.crashAll()
				survivor := c.replicas()[0]
				survivor.disk.committed = record(survivor.disk.committed)
				survivor.start()
				time.Sleep(20 * time.Second)
				_, err := survivor.node().Read(t.Context(), Read{})
				wantError(t, "read without a leader", err, ErrStarting)
				wantEqual(t, "applied index", survivor.node().state.Applied(), 0)

				c.startAll()
				c.waitConverged()
				select {
				case <-survivor.node().CaughtUp():
				case <-time.After(time.Second):
					t.Error("with a leader: got still starting, want caught up")
				}
			})
		})
	}
}

// TestRestart_CommitIndexOlderThanSnapshot tests that a stored commit index from before the snapshot, as a downgrade
// leaves it, is not trusted. If the log has entries after the snapshot, reads wait for a leader.
func TestRestart_CommitIndexOlderThanSnapshot(t *testing.T) {
	for name, entriesAfterSnapshot := range map[string]bool{"later entries": true, "no later entries": false} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				c.bootstrapThree()
				survivor := except(c.replicas(), c.waitLeader().replica)[0]
				commit := func(command string) {
					t.Helper()
					mustPropose(t, c.waitLeader(), command)
					waitCommand(t, survivor.node().fake, command)
				}
				commit("cmd:1")
				testutil.Must(t, survivor.node().Snapshot(t.Context()))
				old := disk.EntryID{Index: survivor.node().snapshotIndex() - 1,
					Term: survivor.node().raft().CurrentTerm()}
				if entriesAfterSnapshot {
					commit("cmd:2")
				}
				survivor.stop()
				c.stopAll()
				survivor.disk.committed = old
				survivor.start()
				time.Sleep(20 * time.Second)
				_, err := survivor.node().Read(t.Context(), Read{})
				if errors.Is(err, ErrStarting) != entriesAfterSnapshot {
					t.Errorf("read without a leader: got %v, want ErrStarting: %t", err, entriesAfterSnapshot)
				}
				c.startAll()
				c.waitMembers(c.replicas()...)
				mustRead(t, survivor.node(), Read{})
			})
		})
	}
}
