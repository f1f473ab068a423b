//test:tier gate
package cluster

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// countMembers returns the number of members and voters in the leader's configuration.
func (c *simCluster) countMembers() (members, voters int) {
	for _, s := range c.waitLeader().configuration().Servers {
		members++
		if s.Suffrage == raft.Voter {
			voters++
		}
	}
	return members, voters
}

// waitVoters waits until checkVoters succeeds, and checks that all running replicas have stored the same cluster ID.
func (c *simCluster) waitVoters(voters int) {
	c.t.Helper()
	testutil.Eventually(c.t, membershipTimeout, "all are voters", func() error { return c.checkVoters(voters) })
	id := c.waitLeader().Identity().ClusterID
	for _, node := range c.nodes() {
		wantEqual(c.t, "cluster ID on the disk of "+node.id, node.replica.disk.file(disk.ClusterIDFile), id)
	}
}

// TestSim_BootstrapUnderFaults tests that empty replicas form exactly one working cluster, despite random start times,
// crashes and one-way link failures.
func TestSim_BootstrapUnderFaults(t *testing.T) {
	forEachSeed(t, seeds{quick: 1, long: 10}, func(t *testing.T, seed uint64) {
		c := newSim(t, simOptions{seed: seed, latency: time.Millisecond, operations: true})
		ids := []string{"n1", "n2", "n3"}
		if seed%5 == 0 {
			ids = append(ids, "n4", "n5")
		}
		for _, id := range ids {
			c.addEmpty(id, len(ids), ids...)
		}
		c.setLatency(c.opts.latency)
		c.load.slowdown = 4
		all := c.replicas()
		for range 4 + c.rand.IntN(12) {
			r := c.randomReplica()
			switch c.rand.IntN(6) {
			case 0, 1, 2:
				if r.node() == nil {
					r.start()
				}
			case 3:
				r.crash()
			case 4:
				a, b := c.randomPair()
				c.net.Cut(a.id, b.id)
			case 5:
				c.net.HealAll()
			}
			time.Sleep(c.randomDuration(1500 * time.Millisecond))
		}
		c.heal()
		c.waitVoters(len(all))
		c.load.start()
		time.Sleep(time.Second)
		c.load.stop()
		c.waitConverged()
		c.load.verify(c.waitLeader())

		// A restart of all replicas must not bootstrap a second cluster.
		id := c.waitLeader().Identity().ClusterID
		c.crashAll()
		c.heal()
		c.waitVoters(len(all))
		wantEqual(t, "cluster ID after the restart", c.waitLeader().Identity().ClusterID, id)
		c.waitConverged()
		c.load.verify(c.waitLeader())
	})
}

// TestSim_JoinAndLeaveUnderLoad tests that writes neither stall nor get lost while a replica joins, a follower and the
// leader leave and rejoin, and a disk is replaced.
func TestSim_JoinAndLeaveUnderLoad(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, operations: true})
		c.waitLeader()
		c.load.start()
		time.Sleep(5 * time.Second) // The log is compacted, so a new replica needs a snapshot.
		longestStall := c.history.measureWriteStall()
		restores := c.history.stats().restores

		c.joinEmpty(c.add("n4"))
		c.waitVoters(4)
		wantAtLeast(t, "installed snapshots", c.history.stats().restores-restores, 1)

		for _, leaderLeaves := range []bool{false, true} {
			leader := c.waitLeader()
			leaving := leader
			if !leaderLeaves {
				leaving = c.followers()[0]
			}
			r := leaving.replica
			testutil.Must(t, leader.Leave(timeoutContext(t, 30*time.Second), r.id, false))
			r.waitRemoved()
			c.waitVoters(3)

			r.disk.wipe()
			c.joinEmpty(r)
			c.waitVoters(4)
		}

		// A disk is replaced.
		r := c.followers()[0].replica
		r.crash()
		time.Sleep(time.Second)
		r.disk.wipe()
		c.joinEmpty(r)
		c.waitVoters(4)

		wantAtMost(t, "longest write stall", longestStall(), 500*time.Millisecond)
		c.load.stop()
		c.waitConverged()
		for _, node := range c.members() {
			c.load.verify(node)
		}
	})
}

// TestSim_MembershipChangesUnderFaults tests that no acknowledged write is lost when replicas join, leave and lose
// their disks during random partitions and crashes.
func TestSim_MembershipChangesUnderFaults(t *testing.T) {
	forEachSeed(t, seeds{quick: 1, long: 3}, func(t *testing.T, seed uint64) {
		c := startSim(t, simOptions{seed: seed, latency: time.Millisecond, operations: true})
		c.load.slowdown = 4 // Each promotion takes seconds.
		c.waitLeader()
		for cycle := range 10 {
			c.load.start()
			if c.rand.IntN(2) == 0 {
				c.injectRandom(simFaults)
			}
			time.Sleep(c.randomDuration(300 * time.Millisecond))
			change := c.changeMembers(fmt.Sprintf("x%d", cycle))
			time.Sleep(c.randomDuration(2 * time.Second))
			c.heal()
			c.waitVoters(len(c.notRemoved()))
			c.load.stop()
			c.waitConverged()
			for _, node := range c.members() {
				c.load.verify(node)
			}
			c.abortIfFailed(cycle, change)
		}
	})
}

// checkVoters returns an error unless the cluster has exactly this many members, all voters, and all running replicas
// are ready.
func (c *simCluster) checkVoters(want int) error {
	if c.leader() == nil {
		return ErrNoLeader
	}
	if total, voters := c.countMembers(); total != want || voters != want {
		return fmt.Errorf("got %d members and %d voters, want %d of each", total, voters, want)
	}
	return c.allReady()
}

func (c *simCluster) notRemoved() []*simReplica {
	return slices.DeleteFunc(c.replicas(), func(r *simReplica) bool { return r.removed })
}

// changeMembers adds a replica, removes one, or replaces a disk, and returns a description. The change may complete
// only after the faults are healed.
func (c *simCluster) changeMembers(newcomer string) (what string) {
	present := c.notRemoved()
	r := present[c.rand.IntN(len(present))]
	const join, leave, replaceDisk = 0, 1, 2
	action := c.rand.IntN(3)
	// Keep the cluster at three to five members.
	if action == leave && len(present) <= 3 {
		action = join
	}
	if action == join && len(present) >= 5 {
		action = replaceDisk
	}
	switch action {
	case join:
		r = c.add(newcomer)
		c.joinEmpty(r)
		return newcomer + " joins"
	case leave:
		return c.tryRemove(r)
	default: // Replace a disk only while all replicas are running.
		if r.node() != nil && len(c.nodes()) == len(present) {
			r.crash()
			r.disk.wipe()
			c.joinEmpty(r)
			return r.id + " lost its disk"
		}
		return "nothing"
	}
}

// joinEmpty starts a replica with an empty disk, and all others in its --join list.
func (c *simCluster) joinEmpty(r *simReplica) {
	r.initialVoter = false
	r.join, r.bootstrapExpect = c.idsExcept(r.id), 1
	c.setLatency(c.opts.latency)
	r.start()
}

// tryRemove asks the leader to remove a replica, heals all faults, and describes the outcome.
func (c *simCluster) tryRemove(r *simReplica) string {
	leader := c.leader()
	if leader == nil || r.node() == nil {
		return "nothing"
	}
	err := leader.Leave(timeoutContext(c.t, 10*time.Second), r.id, false)
	c.heal()
	r.removed = err == nil
	if err != nil && !errors.Is(err, ErrQuorum) && !errors.Is(err, ErrUnknownNode) {
		time.Sleep(10 * time.Second) // The removal may still commit.
		r.removed = c.waitLeader().suffrageOf(r.id) == notMember
	}
	if !r.removed {
		return fmt.Sprintf("%s stays: %v", r.id, err)
	}
	wantError(c.t, "fatal error of "+r.id, r.waitFatal(time.Minute), ErrRemoved)
	r.stop()
	return r.id + " leaves"
}
