//test:tier gate
package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/divergence"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// registration returns an entry that registers a worker.
func registration(session byte, instance string, at registry.Micros) []byte {
	b := fsm.NewBatch(registry.SessionID{0xff, session})
	worker := registry.WorkerRef{Instance: instance}
	b.Register(registry.Registration{WorkerRef: worker, IP: "10.0.0.1", Port: 1, At: at})
	return b.Encode(1, at)
}

// corrupt commits an entry that each of the victims applies in its own way, as after a bug in Apply.
func (c *simCluster) corrupt(session byte, victims ...*simNode) {
	entry := registration(session, "right", now())
	for _, node := range victims {
		node.state.corruption.Store(&corruption{entry, registration(session, "wrong-"+node.id, now())})
	}
	if _, err := c.waitLeader().Propose(context.Background(), entry); err != nil {
		c.t.Fatal(err)
	}
}

// TestSim_CorruptedReplicaIsRepaired tests that a replica whose state differs from the majority's is detected and
// repaired within two checks, without losing writes.
func TestSim_CorruptedReplicaIsRepaired(t *testing.T) {
	for _, role := range []string{"follower", "leader"} {
		t.Run(role, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, checks: true})
				c.load.slowdown = 4
				c.load.start()
				time.Sleep(3 * time.Second)
				victim := c.waitLeader()
				if role == "follower" {
					victim = c.followers()[0]
				}
				c.corrupt(1, victim)
				err := testutil.Poll(2*simCheckInterval+time.Second, func() error {
					if c.history.stats().repairs == 0 {
						return errors.New("got no repair, want one")
					}
					return victim.Ready()
				})
				if err != nil {
					t.Fatalf("%v\n%s", err, c.describe())
				}
				c.load.stop()
				c.waitConverged()
				time.Sleep(2 * simCheckInterval)
				for _, node := range c.nodes() {
					c.load.verify(node)
					h, totals := node.Health()[victim.NodeID()], node.CheckTotals()
					hasWrongCount := node == victim && totals.Divergences != 1
					if h.Repaired == nil || totals.Uncertain || hasWrongCount {
						t.Errorf("%s: got %+v and %+v, want one repair", node.NodeID(), h, totals)
					}
				}
			})
		})
	}
}

// TestSim_NothingIsRepairedWithoutAMajority tests that if no state has a majority, the replicas pause deletes but stay
// ready.
func TestSim_NothingIsRepairedWithoutAMajority(t *testing.T) {
	for _, replicas := range []int{2, 3} {
		t.Run(fmt.Sprint(replicas, " replicas"), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: replicas, latency: time.Millisecond,
					tune: fewIdleMessages, checks: true})
				c.waitConverged()
				c.corrupt(1, c.followers()...)
				time.Sleep(5 * simCheckInterval)
				if repairs := c.history.stats().repairs; repairs != 0 {
					t.Errorf("got %d repairs, want none", repairs)
				}
				for _, node := range c.nodes() {
					if err := node.CheckDeletes(); !errors.Is(err, statecheck.ErrUncertain) {
						t.Errorf("CheckDeletes on %s: got %v, want ErrUncertain", node.NodeID(), err)
					}
				}
				if err := c.allReady(); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

// TestSim_EmptyReplicaDoesNotDecideADispute tests that no replica can join while the states differ without a majority.
// It would copy the leader's state and so break the tie.
func TestSim_EmptyReplicaDoesNotDecideADispute(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, replicas: 2, latency: time.Millisecond, tune: fewIdleMessages,
			checks: true})
		c.waitConverged()
		c.corrupt(1, c.followers()...)
		time.Sleep(3 * simCheckInterval)
		c.joinEmpty(c.add("newcomer"))
		time.Sleep(5 * simCheckInterval)
		if members, _ := c.countMembers(); members != 2 || c.history.stats().repairs != 0 {
			t.Errorf("got %d members and %d repairs, want 2 and none", members, c.history.stats().repairs)
		}
	})
}

// TestSim_RepairsAreRateLimited tests that a replica that keeps diverging stops repairing itself and rejects reads.
func TestSim_RepairsAreRateLimited(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages, checks: true})
		c.waitConverged()
		victim := c.followers()[0]
		for i := range byte(divergence.MaxRepairs + 1) {
			c.corrupt(i, victim)
			time.Sleep(3 * simCheckInterval)
		}
		_, err := victim.Read(context.Background(), Read{})
		if repairs := c.history.stats().repairs; repairs != divergence.MaxRepairs || !errors.Is(err, ErrStarting) {
			t.Errorf("got %d repairs and read error %v, want %d and ErrStarting", repairs, err, divergence.MaxRepairs)
		}
		if d := c.waitLeader().Health()[victim.NodeID()].Diverged; d == nil || d.Obstacle == "" {
			t.Errorf("health on the leader: got %+v, want a divergence with its obstacle", d)
		}
	})
}

// TestSim_NewestVolumeStartsLast tests that if two replicas are restored from older volumes and elect a leader, the
// third is repaired to match them.
func TestSim_NewestVolumeStartsLast(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
		c.load.start()
		time.Sleep(time.Second)
		older := c.replicas()[:2]
		volumes := []*simDisk{older[0].disk.snapshotVolume(1), older[1].disk.snapshotVolume(1)}
		time.Sleep(time.Second)
		c.load.stop()
		c.waitConverged()
		c.history.suspended.Store(true)
		c.crashAll()
		c.closing.Wait()
		for i, r := range older {
			r.disk = volumes[i]
			r.start()
		}
		c.commitNoop()
		c.heal()
		if err := testutil.Poll(convergenceLimit, c.checkAgreement); err != nil || c.history.stats().repairs != 1 {
			t.Errorf("got %v after %d repairs, want agreement after one\n%s",
				err, c.history.stats().repairs, c.describe())
		}
	})
}

// TestSim_OutdatedCopiesDoNotOutvoteTheSurvivor tests that two outdated clones cannot form a quorum and roll back the
// writes of the only remaining member.
func TestSim_OutdatedCopiesDoNotOutvoteTheSurvivor(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
		c.waitConverged()
		survivor, lost := c.waitLeader(), c.followers()
		copies := []*simReplica{lost[0].replica.clone("copy-a"), lost[1].replica.clone("copy-b")}
		c.load.start()
		time.Sleep(2 * time.Second)
		c.load.stop()
		time.Sleep(2 * time.Second)
		for i, node := range lost {
			node.replica.crash()
			copies[i].join = []string{"copy-a", "copy-b", survivor.replica.hostname}
		}
		time.Sleep(3 * time.Second)
		for _, r := range copies {
			r.start()
		}
		time.Sleep(10 * time.Second)
		for _, r := range copies {
			c.wantRejected(r)
		}
		c.load.verify(survivor)
	})
}

// TestSim_NonVoterMissesAReplacement tests that a non-voter follows a leader that replaced a voter at a new address
// while the non-voter was partitioned, and does not mistake it for a clone.
func TestSim_NonVoterMissesAReplacement(t *testing.T) {
	RunSimSeeds(t, 6, func(t *testing.T, seed uint64) {
		c := startSim(t, simOptions{seed: seed, latency: time.Millisecond, tune: fewIdleMessages})
		c.waitConverged()
		replaced, nonVoter := c.followers()[0].replica, c.add("n4")
		nonVoter.noVote = true
		c.joinEmpty(nonVoter)
		time.Sleep(time.Minute) // The old voter's idle counter advances, so its replacement will look older.

		c.net.Partition([]string{nonVoter.id}, append(c.idsExcept(nonVoter.id), "new"))
		replaced.crash()
		replaced.disk.wipe()
		replaced.hostname = "new"
		c.joinEmpty(replaced)
		testutil.Eventually(t, membershipTimeout, "the replacement leads", func() error {
			return c.waitLeader().Transfer(context.Background(), replaced.id)
		})
		// The previous leader's requests must not deliver the new configuration late.
		time.Sleep(10 * time.Second)
		for _, id := range c.idsExcept(nonVoter.id) {
			c.net.Reset(id, nonVoter.id)
		}
		c.heal()
		c.waitConverged()
	})
}

// TestSim_NonVoterSeesWhichVotersAreDown tests that a non-voter reports which voters are unreachable, although it sends
// no vote requests.
func TestSim_NonVoterSeesWhichVotersAreDown(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages})
		c.waitConverged()
		leader, follower, nonVoter := c.waitLeader().replica, c.followers()[0].replica, c.add("n4")
		nonVoter.noVote = true
		c.joinEmpty(nonVoter)
		c.waitConverged()
		leader.crash()
		follower.crash()
		time.Sleep(time.Minute)
		for _, n := range nonVoter.node().Status().Nodes {
			if want := n.NodeID != leader.id && n.NodeID != follower.id; n.Reachable == nil || *n.Reachable != want {
				t.Errorf("got %+v, want reachable: %t", n, want)
			}
		}
	})
}

// TestSim_ErasureOutrunsTheAcknowledgment tests that a follower catches up after it has erased entries whose
// acknowledgment was lost. The leader then refers to an entry that the follower no longer has, and its own snapshot is
// missing or older than the follower's state.
func TestSim_ErasureOutrunsTheAcknowledgment(t *testing.T) {
	for _, wal := range []bool{false, true} {
		for _, leaderErases := range []bool{false, true} {
			t.Run(fmt.Sprintf("wal=%v,leaderErases=%v", wal, leaderErases), func(t *testing.T) {
				inVirtualTime(t, func(t *testing.T) {
					c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, wal: wal, tune: noSnapshots})
					c.waitConverged()
					leader, follower := c.waitLeader(), c.followers()[0]
					c.net.Delay(follower.NodeID(), leader.NodeID(), 200*time.Millisecond, 0)
					var last Applied
					for i := range 20 {
						last = c.commitNoop()
						if i == 10 && leaderErases {
							leader.replica.erase()
						}
					}
					testutil.Must(t, follower.state.WaitApplied(timeoutContext(t, time.Minute), last.Index))
					follower.replica.erase()
					c.net.Reset(follower.NodeID(), leader.NodeID())
					c.heal()
					c.waitConverged()
					wantEqual(t, "leader", c.waitLeader().id, leader.id)
				})
			})
		}
	}
}

// TestSim_RestoredReplicasReuseATerm tests that a replica is repaired when two restored replicas reuse its term, even
// though it has erased the entries that would reveal the conflict.
func TestSim_RestoredReplicasReuseATerm(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, checks: true})
		c.waitConverged()
		survivor, restored := c.followers()[0].replica, []*simReplica{c.followers()[1].replica, c.waitLeader().replica}
		volumes := []*simDisk{restored[0].disk.snapshotVolume(1), restored[1].disk.snapshotVolume(1)}
		testutil.Eventually(t, membershipTimeout, "the survivor leads", func() error {
			return c.waitLeader().Transfer(t.Context(), survivor.id)
		})
		for range 300 {
			c.commitNoop()
		}
		c.waitConverged()
		term := survivor.node().Term()
		survivor.erase()

		c.history.suspended.Store(true)
		c.crashAll()
		for i, r := range restored {
			r.disk = volumes[i]
			r.start()
		}
		c.commitNoop()
		t.Logf("the survivor is in term %d, and the restored replicas in term %d", term, c.waitLeader().Term())
		c.heal()
		if err := testutil.Poll(convergenceLimit, c.checkAgreement); err != nil || c.history.stats().repairs != 1 {
			t.Fatalf("got %v after %d repairs, want agreement after one\n%s",
				err, c.history.stats().repairs, c.describe())
		}
		wantAtMost(t, "applied index after discarding 300 entries", survivor.node().state.Applied(), 200)
		time.Sleep(3 * simCheckInterval)
		wantAtLeast(t, "consistency checks after the repair", survivor.node().monitor.Totals().Checks, 1)
	})
}
