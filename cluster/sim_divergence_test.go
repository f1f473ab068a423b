package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/divergence"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/statecheck"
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
func (c *simCluster) corrupt(session byte, victims ...*simLife) {
	entry := registration(session, "right", now())
	for _, l := range victims {
		l.machine.misread.Store(&[2][]byte{entry, registration(session, "wrong-"+l.NodeID(), now())})
	}
	if _, err := c.mustLead().Propose(context.Background(), entry); err != nil {
		c.t.Fatal(err)
	}
}

func TestSim_CorruptedReplicaIsRepaired(t *testing.T) {
	for _, role := range []string{"follower", "leader"} {
		t.Run(role, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, checks: true})
				c.load.pace = 4
				c.load.start()
				c.wait(3 * time.Second)
				victim := c.mustLead()
				if role == "follower" {
					victim = c.followers()[0]
				}
				c.corrupt(1, victim)
				err := c.within(2*simCheckInterval+time.Second, func() error {
					if c.h.seen().repairs == 0 {
						return errors.New("no repair")
					}
					return victim.Ready()
				})
				if err != nil {
					t.Fatalf("%v\n%s", err, c.state())
				}
				c.load.stop()
				c.settle()
				c.wait(2 * simCheckInterval)
				for _, l := range c.up() {
					c.load.verify(l)
					h, totals := l.Health()[victim.NodeID()], l.CheckTotals()
					if h.Repaired == nil || totals.Uncertain || l == victim && totals.Divergences != 1 {
						t.Errorf("%s reports %+v and %+v, want one repair", l.NodeID(), h, totals)
					}
				}
			})
		})
	}
}

func TestSim_NothingIsRepairedWithoutAMajority(t *testing.T) {
	for _, replicas := range []int{2, 3} {
		t.Run(fmt.Sprint(replicas, " replicas"), func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: replicas, delay: time.Millisecond, checks: true})
				c.settle()
				c.corrupt(1, c.followers()...)
				c.wait(5 * simCheckInterval)
				if repairs := c.h.seen().repairs; repairs != 0 {
					t.Errorf("%d repairs, want none", repairs)
				}
				for _, l := range c.up() {
					if err := l.CheckDeletes(); !errors.Is(err, statecheck.ErrUncertain) {
						t.Errorf("%s: deletes get %v, want them paused", l.NodeID(), err)
					}
				}
				if err := c.allReady(); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

func TestSim_EmptyReplicaDoesNotDecideADispute(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, replicas: 2, delay: time.Millisecond, checks: true})
		c.settle()
		c.corrupt(1, c.followers()...)
		c.wait(3 * simCheckInterval)
		c.joinEmpty(c.add("newcomer"))
		c.wait(5 * simCheckInterval)
		if members, _ := c.voters(); members != 2 || c.h.seen().repairs != 0 {
			t.Errorf("got %d members and %d repairs, want 2 and none", members, c.h.seen().repairs)
		}
	})
}

// Whichever follower restarts first, the leader hands over to a replica that has already restarted.
func TestSim_RolloutNeedsOneElection(t *testing.T) {
	for first := range 2 {
		t.Run(fmt.Sprint("follower ", first, " first"), func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
				c.settle()
				leader, followers := c.mustLead(), c.followers()
				term := leader.raft().CurrentTerm()
				for _, l := range []*simLife{followers[first], leader, followers[1-first]} {
					c.wait(5 * time.Second)
					l.replica.stop()
					l.replica.start()
					c.settle()
				}
				if elections := c.mustLead().raft().CurrentTerm() - term; elections != 1 {
					t.Errorf("got %d elections, want 1", elections)
				}
			})
		})
	}
}

func TestSim_RepairsAreRateLimited(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, checks: true})
		c.settle()
		victim := c.followers()[0]
		for i := range byte(divergence.MaxRepairs + 1) {
			c.corrupt(i, victim)
			c.wait(3 * simCheckInterval)
		}
		_, err := victim.Read(context.Background(), Read{})
		if repairs := c.h.seen().repairs; repairs != divergence.MaxRepairs || !errors.Is(err, ErrStarting) {
			t.Errorf("%d repairs, and a read gets %v; want %d and a refusal", repairs, err, divergence.MaxRepairs)
		}
		if d := c.mustLead().Health()[victim.NodeID()].Diverged; d == nil || d.Obstacle == "" {
			t.Errorf("the leader reports %+v, want a divergence with its obstacle", d)
		}
	})
}

// The two older volumes elect a leader before the newest one starts.
func TestSim_NewestVolumeStartsLast(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
		c.load.start()
		c.wait(time.Second)
		older := c.all()[:2]
		volumes := []*simDisk{older[0].disk.snapshotVolume(1), older[1].disk.snapshotVolume(1)}
		c.wait(time.Second)
		c.load.stop()
		c.settle()
		c.h.suspended.Store(true)
		for _, r := range c.all() {
			r.crash()
		}
		c.closing.Wait()
		for i, r := range older {
			r.disk = volumes[i]
			r.start()
		}
		c.mark()
		c.heal()
		if err := c.within(convergenceLimit, c.agree); err != nil || c.h.seen().repairs != 1 {
			t.Errorf("%v after %d repairs, want agreement after one\n%s", err, c.h.seen().repairs, c.state())
		}
	})
}

func TestSim_OutdatedCopiesDoNotOutvoteTheSurvivor(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
		c.settle()
		survivor, lost := c.mustLead(), c.followers()
		copies := []*simReplica{lost[0].replica.clone("copy-a"), lost[1].replica.clone("copy-b")}
		c.load.start()
		c.wait(2 * time.Second)
		c.load.stop()
		c.wait(2 * time.Second)
		for i, l := range lost {
			l.replica.crash()
			copies[i].join = []string{"copy-a", "copy-b", survivor.replica.place}
		}
		c.wait(3 * time.Second)
		for _, r := range copies {
			r.start()
		}
		c.wait(10 * time.Second)
		for _, r := range copies {
			c.wantRefused(r)
		}
		c.load.verify(survivor)
	})
}

func TestSim_NonVoterMissesAReplacement(t *testing.T) {
	RunSimSeeds(t, 6, func(t *testing.T, seed uint64) {
		c := startSim(t, simOptions{seed: seed, delay: time.Millisecond})
		c.settle()
		replaced, nonVoter := c.followers()[0].replica, c.add("n4")
		nonVoter.noVote = true
		c.joinEmpty(nonVoter)
		c.wait(time.Minute) // The replaced voter's ticks advance while the log is idle.

		c.net.Partition([]string{nonVoter.id}, append(c.others(nonVoter.id), "new"))
		replaced.crash()
		replaced.disk.wipe()
		replaced.place, replaced.host = "new", c.net.Host("new")
		c.joinEmpty(replaced)
		awaitLong(t, "the replacement leads", func() error {
			return c.mustLead().Transfer(context.Background(), replaced.id)
		})
		// The previous leader's requests must not deliver the new configuration late.
		c.wait(10 * time.Second)
		for _, id := range c.others(nonVoter.id) {
			c.net.Reset(id, nonVoter.id)
		}
		c.heal()
		c.settle()
	})
}

// A non-voter starts no election, so only its polls can show it that the quorum is lost.
func TestSim_NonVoterSeesWhichVotersAreDown(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
		c.settle()
		leader, follower, nonVoter := c.mustLead().replica, c.followers()[0].replica, c.add("n4")
		nonVoter.noVote = true
		c.joinEmpty(nonVoter)
		c.settle()
		leader.crash()
		follower.crash()
		c.wait(time.Minute)
		observer := c.up()[slices.IndexFunc(c.up(), func(l *simLife) bool { return l.replica == nonVoter })]
		for _, n := range observer.Status().Nodes {
			if want := n.NodeID != leader.id && n.NodeID != follower.id; n.Reachable == nil || *n.Reachable != want {
				t.Errorf("got %+v, want reachable: %t", n, want)
			}
		}
	})
}

// A follower applies entries, erases them, and loses the acknowledgment. The leader then refers to an entry that the
// follower no longer has. Its own snapshot is either missing or older than the follower's state.
func TestSim_ErasureOutrunsTheAcknowledgment(t *testing.T) {
	for _, wal := range []bool{false, true} {
		for _, leaderErases := range []bool{false, true} {
			t.Run(fmt.Sprintf("wal=%v,leaderErases=%v", wal, leaderErases), func(t *testing.T) {
				simulated(t, func(t *testing.T) {
					c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, wal: wal, tune: noSnapshots})
					c.settle()
					leader, follower := c.mustLead(), c.followers()[0]
					c.net.Delay(follower.NodeID(), leader.NodeID(), 200*time.Millisecond, 0)
					var last Applied
					for i := range 20 {
						if last = c.mark(); i == 10 && leaderErases {
							leader.replica.erase()
						}
					}
					if err := follower.machine.WaitApplied(ctxFor(t, time.Minute), last.Index); err != nil {
						t.Fatal(err)
					}
					follower.replica.erase()
					c.net.Reset(follower.NodeID(), leader.NodeID())
					c.heal()
					c.settle()
					if c.mustLead() != leader {
						t.Error("the leader has changed")
					}
				})
			})
		}
	}
}

// Two restored replicas reuse the survivor's term, and the survivor has erased the entries that would reveal the
// conflict. It must be repaired all the same, and take part in the checks afterwards.
func TestSim_RestoredReplicasReuseATerm(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, checks: true})
		c.settle()
		survivor, restored := c.followers()[0].replica, []*simReplica{c.followers()[1].replica, c.mustLead().replica}
		volumes := []*simDisk{restored[0].disk.snapshotVolume(1), restored[1].disk.snapshotVolume(1)}
		awaitLong(t, "the survivor leads", func() error { return c.mustLead().Transfer(t.Context(), survivor.id) })
		for range 300 {
			c.mark()
		}
		c.settle()
		term := survivor.now().Term()
		survivor.erase()

		c.h.suspended.Store(true)
		for _, r := range c.all() {
			r.crash()
		}
		for i, r := range restored {
			r.disk = volumes[i]
			r.start()
		}
		c.mark()
		t.Logf("the survivor is in term %d, and the restored replicas in term %d", term, c.mustLead().Term())
		c.heal()
		if err := c.within(convergenceLimit, c.agree); err != nil || c.h.seen().repairs != 1 {
			t.Fatalf("%v after %d repairs, want agreement after one\n%s", err, c.h.seen().repairs, c.state())
		}
		if applied := survivor.now().machine.Applied(); applied > 200 {
			t.Errorf("the replicas agree at index %d, want the log of the restored ones", applied)
		}
		c.wait(3 * simCheckInterval)
		if checks := survivor.now().monitor.Totals().Checks; checks == 0 {
			t.Error("the repaired replica takes no part in the checks")
		}
	})
}
