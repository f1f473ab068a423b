package cluster

import (
	"slices"
	"strings"
	"testing"
	"time"
)

// TestSim_FailoverTime tests that a crashed leader is replaced almost immediately if its host refuses connections, and
// right after the heartbeat timeout if the host is unreachable.
//
//test:tier gate
func TestSim_FailoverTime(t *testing.T) {
	for name, limit := range map[string]time.Duration{
		"process exits": 200 * time.Millisecond,
		// The second voter in line waits for 9/8 of the heartbeat timeout.
		"host unreachable": 700 * time.Millisecond,
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
				var took []time.Duration
				for range 60 {
					c.waitConverged()
					time.Sleep(c.randomDuration(time.Second)) // at any moment between two heartbeats
					leader := c.waitLeader()
					if name == "host unreachable" {
						c.isolate(leader.NodeID())
					}
					crashedAt := time.Now()
					leader.replica.crash()
					c.commitNoop()
					took = append(took, time.Since(crashedAt))
					c.net.HealAll()
					leader.replica.start()
				}
				slices.Sort(took)
				t.Logf("time from the crash to the next commit: p50 %v, p90 %v, max %v", took[len(took)/2],
					took[len(took)*9/10], took[len(took)-1])
				wantAtMost(t, "p90 of the failover time", took[len(took)*9/10], limit)
			})
		})
	}
}

// TestSim_ConnectionResetsCauseNoElection tests that followers do not campaign while the leader still accepts new
// connections.
//
//test:tier gate
func TestSim_ConnectionResetsCauseNoElection(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 2, latency: time.Millisecond})
		c.waitConverged()
		leader := c.waitLeader()
		term := leader.Term()
		for range 20 {
			for _, f := range c.followers() {
				c.net.Reset(leader.NodeID(), f.NodeID())
			}
			time.Sleep(c.randomDuration(100 * time.Millisecond))
		}
		c.waitConverged()
		c.wantLeader(leader, term)
	})
}

// TestNode_QuietWithoutMajority tests that a node without a quorum logs that it has no leader, but does not log every
// failed election.
func TestNode_QuietWithoutMajority(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		var log logBuffer
		voters := c.addVoters(2)
		voters[0].tune = log.capture
		c.startAll()
		c.waitLeader()
		voters[1].stop()
		time.Sleep(5 * time.Minute) // about 400 elections
		voters[0].stop()
		wantAtMost(t, "log lines", strings.Count(log.String(), "\n"), 120)
		wantContains(t, "log", log.String(), "no leader: ")
	})
}

// TestSim_RefusedDialsCauseNoElection tests that followers that cannot dial a slow leader do not campaign while some of
// its connections remain open.
//
//test:tier gate
func TestSim_RefusedDialsCauseNoElection(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
		c.waitConverged()
		leader := c.waitLeader()
		term := leader.raft().CurrentTerm()
		for _, follower := range c.followers() {
			c.refusedDials.Store([2]string{follower.id, leader.id}, true)
			c.net.Delay(leader.id, follower.id, 300*time.Millisecond, 0)
			follower.onConnectionLost(leader.id) // as if one of several connections had closed
		}
		time.Sleep(2 * time.Second)
		c.wantLeader(leader, term)
	})
}
