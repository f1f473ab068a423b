package cluster

import (
	"slices"
	"testing"
	"time"
)

// A leader that dies has a successor soon: at once if its machine says that the process has
// ended, and otherwise after the heartbeat timeout. raft alone looks only now and then.
func TestSim_SuccessorIsQuick(t *testing.T) {
	for name, limit := range map[string]time.Duration{
		"the process ends": 200 * time.Millisecond,
		// The heartbeat timeout, and an eighth of it for the second in line.
		"the machine is gone": 700 * time.Millisecond,
	} {
		t.Run(name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
				var took []time.Duration
				for range 60 {
					c.settle()
					<-time.After(c.upTo(time.Second)) // at any moment between two heartbeats
					leader := c.mustLead()
					if name == "the machine is gone" {
						c.isolate(leader.NodeID())
					}
					dead := time.Now()
					leader.replica.crash()
					c.mark()
					took = append(took, time.Since(dead))
					c.net.HealAll()
					leader.replica.start()
				}
				slices.Sort(took)
				t.Logf("death of the leader to the next entry: p50 %v, p90 %v, worst %v", took[len(took)/2],
					took[len(took)*9/10], took[len(took)-1])
				if p90 := took[len(took)*9/10]; p90 > limit {
					t.Errorf("p90 is %v, want at most %v", p90, limit)
				}
			})
		})
	}
}

// Connections that end say nothing of a leader that still accepts new ones.
func TestSim_LivingLeaderStays(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 2, delay: time.Millisecond})
		c.settle()
		leader := c.mustLead()
		term := leader.Term()
		for range 20 {
			for _, f := range c.followers() {
				c.net.Reset(leader.NodeID(), f.NodeID())
			}
			c.wait(c.upTo(100 * time.Millisecond))
		}
		c.settle()
		if now := c.mustLead(); now != leader || now.Term() != term {
			t.Errorf("%s leads in term %d, want %s and %d", now.NodeID(), now.Term(), leader.NodeID(), term)
		}
	})
}
