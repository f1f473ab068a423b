//test:tier gate
package cluster

import (
	"slices"
	"sync"
	"testing"
	"time"
)

// commitLatencies proposes entries on the leader, four at a time, and returns their sorted latencies.
func (c *simCluster) commitLatencies(proposals int) []time.Duration {
	c.t.Helper()
	leader := c.waitLeader()
	latencies := make([]time.Duration, proposals)
	for group := range slices.Chunk(latencies, 4) {
		var wg sync.WaitGroup
		for i := range group {
			wg.Go(func() {
				start := time.Now()
				_, err := leader.Propose(timeoutContext(c.t, 5*time.Second), noopEntry())
				wantError(c.t, "Propose", err, nil)
				group[i] = time.Since(start)
			})
		}
		wg.Wait()
		time.Sleep(5 * time.Millisecond)
	}
	slices.Sort(latencies)
	return latencies
}

func percentile(sorted []time.Duration, p int) time.Duration { return sorted[len(sorted)*p/100] }

// wantSimilarLatencies checks that latencies are close to a healthy cluster's. They may be slightly higher, because a
// commit can no longer use the faster of two followers.
func wantSimilarLatencies(t *testing.T, what string, got, baseline []time.Duration) {
	t.Helper()
	wantAtMost(t, what+": p50", percentile(got, 50), percentile(baseline, 50)+3*time.Millisecond)
	wantAtMost(t, what+": p99", percentile(got, 99), 2*percentile(baseline, 99)+5*time.Millisecond)
}

// TestSim_SlowFollowerDoesNotDelayCommits tests that one follower with a slow network or disk neither delays commits
// nor causes an election.
func TestSim_SlowFollowerDoesNotDelayCommits(t *testing.T) {
	for _, tt := range []struct {
		name string
		slow func(c *simCluster, leader, follower string)
	}{
		{"slow link to the leader", func(c *simCluster, leader, f string) {
			c.net.Delay(leader, f, 150*time.Millisecond, 20*time.Millisecond)
			c.net.Delay(f, leader, 150*time.Millisecond, 20*time.Millisecond)
		}},
		{"slow links to all replicas", func(c *simCluster, _, f string) {
			for _, other := range c.idsExcept(f) {
				c.net.Delay(other, f, 100*time.Millisecond, 0)
				c.net.Delay(f, other, 100*time.Millisecond, 0)
			}
		}},
		{"slow disk", func(c *simCluster, _, f string) { c.replica(f).disk.setMaxSyncTime(200 * time.Millisecond) }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
				baseline := c.commitLatencies(400)
				leader, follower := c.waitLeader(), c.followers()[0]
				term := leader.Term()
				tt.slow(c, leader.NodeID(), follower.NodeID())
				c.load.start()
				slow := c.commitLatencies(400)
				c.load.stop()
				wantSimilarLatencies(t, tt.name, slow, baseline)
				c.wantLeader(leader, term)
				time.Sleep(3 * time.Second)
				wantAtMost(t, "lag after the load", leader.state.Applied()-follower.state.Applied(), 100)
				c.setLatency(time.Millisecond)
				c.waitConverged()
			})
		})
	}
}

// TestSim_HangingFollower tests that a follower whose disk hangs does not delay commits, stops after the store timeout,
// and can rejoin after a restart.
func TestSim_HangingFollower(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
		baseline := c.commitLatencies(400)
		leader, follower := c.waitLeader(), c.followers()[0]
		r, term := follower.replica, leader.Term()
		release := r.disk.hang()
		begin := time.Now()
		wantSimilarLatencies(t, "a hanging disk", c.commitLatencies(400), baseline)
		wantError(t, "fatal error", r.waitFatal(waitTimeout), ErrStore)
		if took := time.Since(begin); took < 10*time.Second || took > 11*time.Second {
			t.Errorf("time until the fatal error: got %v, want 10s to 11s", took)
		}
		c.wantLeader(leader, term)
		c.exitWithHungDisk(r, release)
		r.start()
		node := r.node()
		waitFor(t, "ready", node.Ready)
		c.waitConverged()
	})
}

// TestSim_HangingLeader tests that a leader whose disk hangs stalls writes only for the store timeout of 10 s and one
// election, and that no acknowledged write is lost. Until it stops, its heartbeats prevent an election.
func TestSim_HangingLeader(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, operations: true})
		r := c.waitLeader().replica
		c.load.start()
		time.Sleep(time.Second)
		longestStall := c.history.measureWriteStall()
		release := r.disk.hang()
		wantError(t, "fatal error", r.waitFatal(waitTimeout), ErrStore)
		c.exitWithHungDisk(r, release)
		time.Sleep(3 * time.Second)
		c.load.stop()
		c.waitConverged()
		c.load.verify(c.waitLeader())
		wantAtMost(t, "longest write stall", longestStall(), 13*time.Second)
		r.start()
		node := r.node()
		waitFor(t, "ready", node.Ready)
		c.waitConverged()
		c.load.verify(c.waitLeader())
	})
}

// exitWithHungDisk ends a replica's process, and checks that Close reports the hung disk without waiting for it.
func (c *simCluster) exitWithHungDisk(r *simReplica, release func()) {
	c.t.Helper()
	defer release()
	start := time.Now()
	if err := r.exitAfterFatal(); err == nil {
		c.t.Error("Close with a hung disk: got success, want an error")
	}
	wantAtMost(c.t, "duration of Close", time.Since(start), 2*time.Second)
}
