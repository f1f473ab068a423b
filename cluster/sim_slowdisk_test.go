package cluster

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// timeWrite returns how long a write takes, including its retries, at whichever replica leads.
func (c *simCluster) timeWrite() time.Duration {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err := Commit(ctx, func(ctx context.Context) (Applied, error) {
		return c.mustLead().Propose(ctx, fsm.EncodeLivenessReport(registry.LivenessReport{At: now()}))
	})
	if err != nil {
		c.t.Fatalf("write: %v", err)
	}
	return time.Since(began)
}

// flood proposes an entry every 100 ms without waiting for the previous ones, so that Raft always has more to write.
func (l *simLife) flood() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var all sync.WaitGroup
	all.Go(func() {
		for backoff.Sleep(ctx, 100*time.Millisecond) && l.IsLeader() {
			all.Go(func() { _, _ = l.Propose(ctx, fsm.EncodeLivenessReport(registry.LivenessReport{At: now()})) })
		}
	})
	return func() { cancel(); all.Wait() }
}

// A bolt append takes two fsyncs, so a stall of 2 s stands for an fsync of 1 s.
func TestSim_SlowLeaderHandsOver(t *testing.T) {
	for _, tc := range []struct {
		name          string
		stall, within time.Duration
		busy          bool
	}{
		{"fsync of 1s", 2 * time.Second, 15 * time.Second, true},
		{"fsync of 3s", 6 * time.Second, 35 * time.Second, true},
		{"fsync of 200ms", 400 * time.Millisecond, 10 * time.Second, true},
		{"fsync of 1s and a single write", 2 * time.Second, 15 * time.Second, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, tune: noSnapshots})
				c.settle()
				slow, began := c.mustLead(), time.Now()
				slow.replica.disk.stallFor(tc.stall)
				if tc.busy {
					defer slow.flood()()
				} else {
					c.timeWrite()
				}
				await(t, "handover", isTrue("the slow replica leads", func() bool { return c.mustLead() != slow }))
				t.Logf("another replica leads after %v", time.Since(began))
				if took := time.Since(began); took > tc.within {
					t.Errorf("another replica leads after %v, want at most %v", took, tc.within)
				}
				term := c.mustLead().Term()
				for range 20 {
					if took := c.timeWrite(); took > 50*time.Millisecond {
						t.Errorf("a write takes %v after the handover", took)
					}
					c.wait(time.Second)
				}
				if leader := c.mustLead(); leader.Term() != term || !leader.statusOf(slow.NodeID()).DiskSlow {
					t.Errorf("term %d, want %d; the leader reports %+v", leader.Term(), term,
						leader.statusOf(slow.NodeID()))
				}

				slow.replica.disk.stallFor(0)
				c.wait(30 * time.Second) // without writes
				if s := c.mustLead().statusOf(slow.NodeID()); s.DiskSlow {
					t.Errorf("the repaired disk is still reported: %+v", s)
				}
			})
		})
	}
}

func TestSim_LeaderStaysWithoutABetterOne(t *testing.T) {
	for name, degrade := range map[string]func(c *simCluster, second int){
		"all disks are slow": func(c *simCluster, _ int) {
			for i, r := range c.all() {
				r.disk.stallFor(260*time.Millisecond + time.Duration(i)*20*time.Millisecond)
			}
		},
		"the leader stalls now and then": func(c *simCluster, second int) {
			c.mustLead().replica.disk.stallFor(0)
			if second%15 == 14 {
				c.mustLead().replica.disk.stallFor(3 * time.Second)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, tune: func(o *Options) {
					noSnapshots(o)
					o.TimingFactor = 4 // Otherwise such disks also cause ordinary elections.
				}})
				c.settle()
				term := c.mustLead().Term()
				for second := range 60 {
					degrade(c, second)
					c.timeWrite()
					c.wait(400 * time.Millisecond)
				}
				if got := c.mustLead().Term(); got != term {
					t.Errorf("term %d, want %d", got, term)
				}
				c.mustLead().replica.disk.stallFor(0) // for the shutdown
			})
		})
	}
}

func TestSim_LaggingFollower(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, tune: noSnapshots})
		c.settle()
		slow, healthy := c.followers()[0], c.followers()[1]
		slow.replica.disk.stallFor(2 * time.Second)
		for end := time.Now().Add(40 * time.Second); time.Now().Before(end); c.wait(10 * time.Millisecond) {
			c.timeWrite()
			if err := errors.Join(healthy.Lagging(), c.mustLead().Lagging()); err != nil {
				t.Fatal(err)
			}
		}
		for range 20 {
			if c.wait(250 * time.Millisecond); slow.Lagging() == nil {
				t.Fatalf("the slow follower is not lagging at a staleness of %v", slow.staleness())
			}
		}
		slow.replica.disk.stallFor(0)
		await(t, "catching up", slow.Lagging)
		c.settle()

		// Without a leader, every replica is stale, and none is worse than another.
		c.mustLead().replica.crash()
		slow.replica.crash()
		for range 30 {
			c.wait(time.Second)
			if err := healthy.Lagging(); err != nil {
				t.Fatalf("after quorum loss: %v", err)
			}
		}
	})
}
