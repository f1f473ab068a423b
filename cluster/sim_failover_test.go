//test:tier gate
package cluster

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestSim_LeaderChangesUnderLoad tests that transfers, leader crashes and rolling restarts lose no write, apply none
// twice, and stall writes only briefly.
func TestSim_LeaderChangesUnderLoad(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, operations: true})
		c.load.slowdown = 2
		c.waitLeader()
		c.load.start()
		time.Sleep(time.Second)
		for range 10 { // transfers
			longestStall := c.history.measureWriteStall()
			from := c.waitLeader()
			to := c.followers()[c.rand.IntN(2)]
			testutil.Must(t, from.Transfer(timeoutContext(t, 5*time.Second), to.id))
			waitUntil(t, "the target leads", to.IsLeader)
			time.Sleep(500 * time.Millisecond)
			wantAtMost(t, "write stall during a transfer", longestStall(), 300*time.Millisecond)
		}
		for range 10 { // crashes
			longestStall := c.history.measureWriteStall()
			r := c.waitLeader().replica
			r.crash()
			time.Sleep(2500 * time.Millisecond)
			c.waitLeader()
			// The limit allows for an election timeout, a split vote and a client's retry.
			wantAtMost(t, "write stall after a crash", longestStall(), 2500*time.Millisecond)
			r.start()
			waitFor(t, "ready", r.node().Ready)
			time.Sleep(500 * time.Millisecond)
		}
		for range 3 { // rolling restarts
			for _, r := range c.replicas() {
				longestStall := c.history.measureWriteStall()
				r.stop()
				time.Sleep(time.Second)
				r.start()
				waitFor(t, "ready again", r.node().Ready)
				time.Sleep(200 * time.Millisecond)
				wantAtMost(t, "write stall during a graceful restart", longestStall(), 300*time.Millisecond)
			}
		}
		c.load.stop()
		c.waitConverged()
		c.load.verify(c.waitLeader())
		stats := c.history.stats()
		wantAtLeast(t, "acknowledged writes", stats.acked, 1000)
		wantAtLeast(t, "finished operations", stats.finishedOperations, 50)
		wantAtLeast(t, "terms", stats.terms, 20)
	})
}

// TestSim_SnapshotInstall tests that a follower that is behind the leader's compacted log catches up through
// InstallSnapshot under load, even if it crashes during the transfer.
func TestSim_SnapshotInstall(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, operations: true})
		c.waitLeader()
		c.load.start()
		for round := range 6 {
			time.Sleep(time.Second)
			leader, follower := c.waitLeader(), c.followers()[0]
			r := follower.replica
			restores := c.history.stats().restores
			if round%2 == 0 {
				c.isolate(r.id)
			} else {
				r.crash()
			}
			lastIndex, err := follower.store.LastIndex()
			testutil.Must(t, err)
			waitUntil(t, "the leader compacts its log", func() bool {
				first, err := leader.store.FirstIndex()
				return err == nil && first > lastIndex+50
			})
			c.heal()
			if round == 4 { // Crash during the transfer.
				time.Sleep(2 * time.Millisecond)
				r.crash()
				r.start()
			}
			node := r.node()
			waitUntil(t, "snapshot installed", func() bool { return c.history.stats().restores > restores })
			waitFor(t, "ready", node.Ready)
			waitUntil(t, "caught up", func() bool {
				return node.state.Applied()+20 > leader.state.Applied()
			})
		}
		c.load.stop()
		c.waitConverged()
		c.load.verify(c.waitLeader())
	})
}

// TestSim_AllLosePower tests that acknowledged writes survive a simultaneous power failure of all replicas.
func TestSim_AllLosePower(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, operations: true})
		c.waitLeader()
		for range 14 {
			c.load.start()
			time.Sleep(500*time.Millisecond + c.randomDuration(200*time.Millisecond))
			c.crashAll()
			time.Sleep(time.Second)
			c.heal()
			c.load.stop()
			c.waitConverged()
			c.load.verify(c.waitLeader())
		}
		wantAtLeast(t, "acknowledged writes", c.history.stats().acked, 300)
	})
}
