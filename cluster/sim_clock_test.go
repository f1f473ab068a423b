package cluster

import (
	"errors"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/clustertime"
)

const day = 24 * time.Hour

// wantClusterTime checks that the cluster time of every running replica is ahead of the true time by offset.
func (c *simCluster) wantClusterTime(offset time.Duration) {
	c.t.Helper()
	for _, l := range c.up() {
		if got := time.Until(l.Clock().Now()); !l.Clock().Synced() || (got-offset).Abs() > 50*time.Millisecond {
			c.t.Fatalf("%s: cluster time is off by %v (synchronized: %v), want %v",
				l.NodeID(), got, l.Clock().Synced(), offset)
		}
	}
}

// holdClusterTime checks for the duration d that cluster time is the true time.
func (c *simCluster) holdClusterTime(d time.Duration) {
	c.t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); c.wait(100 * time.Millisecond) {
		c.wantClusterTime(0)
	}
}

// statusOf returns what an observer reports about a member.
func (l *simLife) statusOf(id string) NodeStatus {
	for _, n := range l.Status().Nodes {
		if n.NodeID == id {
			return n
		}
	}
	return NodeStatus{}
}

func TestSim_LeaderClockJumps(t *testing.T) {
	for _, jump := range []time.Duration{day, -day, 3 * time.Minute, -5 * time.Second} {
		t.Run(jump.String(), func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
				c.settle()
				wrong := c.mustLead()
				wrong.replica.skew.Store(int64(jump))
				c.holdClusterTime(5 * time.Second)

				leader := c.mustLead()
				if leader == wrong {
					t.Fatal("the replica with the wrong clock still leads")
				}
				for _, observer := range c.up() {
					for _, l := range c.up() {
						s, want := observer.statusOf(l.NodeID()), time.Duration(l.replica.skew.Load())
						offset := time.Duration(*s.ClockOffsetMS) * time.Millisecond
						if s.ClockSkewed != (l == wrong) || (offset-want).Abs() > 10*time.Millisecond ||
							s.ClockJumpMS != want.Milliseconds() {
							t.Errorf("%s reports offset %v for %+v, want %v", observer.NodeID(), offset, s, want)
						}
					}
				}
				if err := leader.Transfer(ctxFor(t, time.Minute), wrong.NodeID()); !errors.Is(err, ErrConflict) {
					t.Errorf("transfer to the replica with the wrong clock: %v, want a conflict", err)
				}

				// With one correct clock left, there is no majority against the established time.
				leader.replica.crash()
				c.holdClusterTime(5 * time.Second)
				if c.mustLead() == wrong {
					t.Error("the replica with the wrong clock leads again")
				}
				wrong.replica.crash()
				wrong.replica.start()
				await(t, "ready", wrong.replica.now().Ready)
				c.holdClusterTime(5 * time.Second)

				wrong.replica.skew.Store(0)
				c.holdClusterTime(3 * time.Second)
				if s := c.mustLead().statusOf(wrong.NodeID()); s.ClockSkewed {
					t.Errorf("the corrected clock is still reported: %+v", s)
				}
			})
		})
	}
}

// After a restart of the whole cluster, no replica has an established time to pass on.
func TestSim_ColdStartWithWrongClocks(t *testing.T) {
	for name, skews := range map[string][]time.Duration{
		"one ahead and one behind": {time.Hour, 0, -time.Hour},
		"one ahead and one down":   {day, 0},
		"one behind and one down":  {-day, 0},
	} {
		t.Run(name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, tune: noSnapshots})
				c.settle()
				for _, r := range c.all() {
					r.crash()
				}
				for i, skew := range skews {
					c.all()[i].skew.Store(int64(skew))
					c.all()[i].start()
				}
				for _, l := range c.up() {
					await(t, "ready", l.Ready)
				}
				c.holdClusterTime(8 * time.Second)
				if leader := c.mustLead(); leader.replica.skew.Load() != 0 {
					t.Errorf("%s leads with a wrong clock", leader.NodeID())
				}
			})
		})
	}
}

func TestSim_ClusterTimeFollowsTheMajority(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, replicas: 5, delay: time.Millisecond})
		c.settle()
		for _, r := range c.all()[:2] {
			r.skew.Store(int64(day))
		}
		c.holdClusterTime(4 * time.Second)
		c.all()[2].skew.Store(int64(time.Hour))
		c.wait(3 * time.Second)
		c.wantClusterTime(time.Hour)
	})
}

func TestSim_SoleVoterIgnoresABriefJump(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, replicas: 1})
		only := c.mustLead()
		only.replica.skew.Store(int64(day))
		c.holdClusterTime(time.Minute)
		if s := only.statusOf(only.NodeID()); !s.ClockSkewed {
			t.Errorf("the jump is not reported: %+v", s)
		}
		c.wait(clustertime.SoleVoterHold)
		c.wantClusterTime(day)
	})
}
