//test:tier gate
package cluster

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// timeWrite returns how long a write takes, including its retries, at whichever replica leads.
func (c *simCluster) timeWrite() time.Duration {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err := Commit(ctx, func(ctx context.Context) (Applied, error) {
		return c.waitLeader().Propose(ctx, noopEntry())
	})
	if err != nil {
		c.t.Fatalf("Commit: got %v, want success", err)
	}
	return time.Since(began)
}

// flood proposes an entry every 100 ms without waiting for the previous ones, so that Raft always has more to write.
func (n *simNode) flood() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for backoff.Sleep(ctx, 100*time.Millisecond) && n.IsLeader() {
			wg.Go(func() { _, _ = n.Propose(ctx, noopEntry()) })
		}
	})
	return func() { cancel(); wg.Wait() }
}

// TestSim_SlowLeaderHandsOver tests that a leader with a slow disk hands over to a faster voter, and is reported as
// slow until its disk recovers. A bolt append takes two fsyncs, so each stall is twice the fsync time.
func TestSim_SlowLeaderHandsOver(t *testing.T) {
	for _, tt := range []struct {
		name          string
		stall, within time.Duration
		busy          bool
	}{
		{"fsync of 1s", 2 * time.Second, 15 * time.Second, true},
		{"fsync of 3s", 6 * time.Second, 35 * time.Second, true},
		{"fsync of 200ms", 400 * time.Millisecond, 10 * time.Second, true},
		{"fsync of 1s and a single write", 2 * time.Second, 15 * time.Second, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: func(o *Options) {
					noSnapshots(o)
					fewIdleMessages(o)
				}})
				c.waitConverged()
				slow, began := c.waitLeader(), time.Now()
				slow.replica.disk.stallFor(tt.stall)
				if tt.busy {
					defer slow.flood()()
				} else {
					c.timeWrite()
				}
				waitUntil(t, "handover", func() bool { return c.waitLeader() != slow })
				wantAtMost(t, "time until the handover", time.Since(began), tt.within)
				term := c.waitLeader().Term()
				for range 20 {
					wantAtMost(t, "write latency after the handover", c.timeWrite(), 50*time.Millisecond)
					time.Sleep(time.Second)
				}
				wantEqual(t, "term", c.waitLeader().Term(), term)
				wantEqual(t, "DiskSlow", c.waitLeader().statusOf(slow.id).DiskSlow, true)

				slow.replica.disk.stallFor(0)
				time.Sleep(30 * time.Second) // without writes
				wantEqual(t, "DiskSlow after the recovery", c.waitLeader().statusOf(slow.id).DiskSlow, false)
			})
		})
	}
}

// TestSim_LeaderStaysWithoutABetterOne tests that a leader does not hand over if all disks are equally slow, or if its
// own stalls only occasionally.
func TestSim_LeaderStaysWithoutABetterOne(t *testing.T) {
	for name, degrade := range map[string]func(c *simCluster, second int){
		"all disks are slow": func(c *simCluster, _ int) {
			for i, r := range c.replicas() {
				r.disk.stallFor(260*time.Millisecond + time.Duration(i)*20*time.Millisecond)
			}
		},
		"the leader stalls now and then": func(c *simCluster, second int) {
			c.waitLeader().replica.disk.stallFor(0)
			if second%15 == 14 {
				c.waitLeader().replica.disk.stallFor(3 * time.Second)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: func(o *Options) {
					noSnapshots(o)
					fewIdleMessages(o)
					o.TimingFactor = 4 // Otherwise such disks also cause ordinary elections.
				}})
				c.waitConverged()
				term := c.waitLeader().Term()
				for second := range 60 {
					degrade(c, second)
					c.timeWrite()
					time.Sleep(400 * time.Millisecond)
				}
				wantEqual(t, "term", c.waitLeader().Term(), term)
				c.waitLeader().replica.disk.stallFor(0) // for the shutdown
			})
		})
	}
}

// TestSim_LaggingFollower tests that only a follower that stays behind a working leader reports itself as lagging.
func TestSim_LaggingFollower(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: noSnapshots})
		c.waitConverged()
		slow, healthy := c.followers()[0], c.followers()[1]
		slow.replica.disk.stallFor(2 * time.Second)
		for end := time.Now().Add(40 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			c.timeWrite()
			testutil.Must(t, errors.Join(healthy.Lagging(), c.waitLeader().Lagging()))
		}
		for range 20 {
			time.Sleep(250 * time.Millisecond)
			if slow.Lagging() == nil {
				t.Fatalf("Lagging at a staleness of %v: got nil, want an error", slow.staleness())
			}
		}
		slow.replica.disk.stallFor(0)
		waitFor(t, "catching up", slow.Lagging)
		c.waitConverged()

		// Without a leader, every replica is stale, and none is worse than another.
		c.waitLeader().replica.crash()
		slow.replica.crash()
		for range 30 {
			time.Sleep(time.Second)
			if err := healthy.Lagging(); err != nil {
				t.Fatalf("Lagging after quorum loss: got %v, want nil", err)
			}
		}
	})
}
