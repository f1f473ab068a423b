//test:tier gate
package cluster

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/registry"
)

const day = 24 * time.Hour

// wantClusterTime checks that the cluster time of every running replica is ahead of the true time by offset.
func (c *simCluster) wantClusterTime(offset time.Duration) {
	c.t.Helper()
	for _, node := range c.nodes() {
		if got := time.Until(node.Clock().Now()); !node.Clock().Synced() || (got-offset).Abs() > 50*time.Millisecond {
			c.t.Fatalf("%s: got cluster time offset %v (synchronized: %v), want %v",
				node.NodeID(), got, node.Clock().Synced(), offset)
		}
	}
}

// wantCorrectTimeFor checks for the duration d that cluster time is the true time.
func (c *simCluster) wantCorrectTimeFor(d time.Duration) {
	c.t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		c.wantClusterTime(0)
	}
}

// TestSim_LeaderClockJumps tests that cluster time ignores a jump of the leader's wall clock. The leader hands over, is
// reported as skewed, and does not lead again while a replica with a correct clock can.
func TestSim_LeaderClockJumps(t *testing.T) {
	for _, jump := range []time.Duration{day, -day, 3 * time.Minute, -5 * time.Second} {
		t.Run(jump.String(), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages})
				c.waitConverged()
				skewed := c.waitLeader()
				skewed.replica.skew.Store(int64(jump))
				c.wantCorrectTimeFor(5 * time.Second)

				leader := c.waitLeader()
				if leader == skewed {
					t.Fatal("got the skewed replica as the leader, want another one")
				}
				for _, observer := range c.nodes() {
					for _, node := range c.nodes() {
						s, want := observer.statusOf(node.NodeID()), time.Duration(node.replica.skew.Load())
						offset := time.Duration(*s.ClockOffsetMS) * time.Millisecond
						if s.ClockSkewed != (node == skewed) || (offset-want).Abs() > 10*time.Millisecond ||
							s.ClockJumpMS != want.Milliseconds() {
							t.Errorf("%s: got offset %v in %+v, want %v", observer.NodeID(), offset, s, want)
						}
					}
				}
				wantError(t, "Transfer to the skewed replica", leader.Transfer(testContext(t), skewed.id), ErrConflict)

				// With one correct clock left, there is no majority against the established time.
				leader.replica.crash()
				c.wantCorrectTimeFor(5 * time.Second)
				if c.waitLeader() == skewed {
					t.Error("after a failover: got the skewed replica as the leader, want the other one")
				}
				skewed.replica.crash()
				skewed.replica.start()
				waitFor(t, "ready", skewed.replica.node().Ready)
				c.wantCorrectTimeFor(5 * time.Second)

				skewed.replica.skew.Store(0)
				c.wantCorrectTimeFor(3 * time.Second)
				wantEqual(t, "ClockSkewed after the correction", c.waitLeader().statusOf(skewed.id).ClockSkewed, false)
			})
		})
	}
}

// TestSim_ColdStartWithWrongClocks tests that the replicas pick the correct clock after all of them restart, when none
// has an established cluster time to pass on.
func TestSim_ColdStartWithWrongClocks(t *testing.T) {
	for name, skews := range map[string][]time.Duration{
		"one ahead and one behind": {time.Hour, 0, -time.Hour},
		"one ahead and one down":   {day, 0},
		"one behind and one down":  {-day, 0},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: noSnapshots})
				c.waitConverged()
				c.crashAll()
				for i, skew := range skews {
					c.replicas()[i].skew.Store(int64(skew))
					c.replicas()[i].start()
				}
				for _, node := range c.nodes() {
					waitFor(t, "ready", node.Ready)
				}
				c.wantCorrectTimeFor(8 * time.Second)
				wantEqual(t, "clock skew of the leader", c.waitLeader().replica.skew.Load(), 0)
			})
		})
	}
}

// TestSim_ClusterTimeFollowsTheMajority tests that cluster time moves only when a majority of the clocks are ahead, and
// only as far as the nearest of them.
func TestSim_ClusterTimeFollowsTheMajority(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, replicas: 5, latency: time.Millisecond, tune: fewIdleMessages})
		c.waitConverged()
		for _, r := range c.replicas()[:2] {
			r.skew.Store(int64(day))
		}
		c.wantCorrectTimeFor(4 * time.Second)
		c.replicas()[2].skew.Store(int64(time.Hour))
		time.Sleep(3 * time.Second)
		c.wantClusterTime(time.Hour)
	})
}

// TestSim_SoleVoterIgnoresABriefJump tests that a single node reports a clock jump immediately, but follows it only
// after SoleVoterHold.
func TestSim_SoleVoterIgnoresABriefJump(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, replicas: 1})
		only := c.waitLeader()
		only.replica.skew.Store(int64(day))
		c.wantCorrectTimeFor(time.Minute)
		wantEqual(t, "ClockSkewed", only.statusOf(only.id).ClockSkewed, true)
		time.Sleep(clustertime.SoleVoterHold)
		c.wantClusterTime(day)
	})
}

// TestSim_SoleVoterSleeps suspends the machine of a single replica several times. To the process, a suspend is a
// forward jump of the wall clock. Leases that are taken after it must last for their TTL, although a restart makes
// cluster time catch up.
func TestSim_SoleVoterSleeps(t *testing.T) {
	for _, sleep := range []time.Duration{5 * time.Second, 8 * time.Hour, 30 * day} {
		t.Run(fmt.Sprint(sleep), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: 1, fleet: newMPFleet(1)})
				c.waitFormatLevel(registry.BaseLevel)
				only := c.replicas()[0]
				for cycle := range uint64(2) {
					only.skew.Add(int64(sleep))
					leases := &simLeases{c: c, rand: rand.New(rand.NewPCG(cycle, 2)), ends: map[int]time.Time{}}
					for i := range 10 { // The first ones come before the replica has noticed the jump.
						leases.take(t.Context(), i)
						time.Sleep(300 * time.Millisecond)
					}
					if len(leases.ends) != 10 {
						t.Fatalf("got %d leases, want 10", len(leases.ends))
					}

					only.crash()
					only.start()
					waitFor(t, "ready", only.node().Ready)
					for range maxSimLease/time.Second + 3 {
						time.Sleep(time.Second)
						leases.check(true)
					}
					c.wantClusterTime(time.Duration(only.skew.Load()))
				}
			})
		})
	}
}
