//test:tier gate
package cluster

import (
	"context"
	"errors"
	"testing"
	"time"
)

// detectionLimit is the time within which a replica must have classified the loss of its leader.
const detectionLimit = 10 * time.Second

// refuseDials breaks the connections between two replicas, and refuses new ones from the first to the second, as a
// firewall's REJECT rule or a stopped sidecar proxy does.
func (c *simCluster) refuseDials(from, to string) {
	c.refusedDials.Store([2]string{from, to}, true)
	c.net.Reset(from, to)
}

func (c *simCluster) refusesDial(from, to string) bool {
	_, refused := c.refusedDials.Load([2]string{from, to})
	return refused
}

// refuseAllDials applies refuseDials in both directions between a replica and all others.
func (c *simCluster) refuseAllDials(id string) {
	for _, other := range c.idsExcept(id) {
		c.refuseDials(id, other)
		c.refuseDials(other, id)
	}
}

// wantConnectivity checks the connectivity of each running node. Nodes that are missing from want must be connected.
func (c *simCluster) wantConnectivity(want map[string]Connectivity) {
	c.t.Helper()
	for _, node := range c.nodes() {
		if got := node.Connectivity(); got != want[node.NodeID()] {
			c.t.Errorf("connectivity of %s: got %v, want %v", node.NodeID(), got, want[node.NodeID()])
		}
	}
}

// TestSim_OnlyTheMinorityOfAPartitionIsPartitioned tests that replicas that are cut off from a working leader report
// Partitioned after a grace period, and still serve stale reads.
func TestSim_OnlyTheMinorityOfAPartitionIsPartitioned(t *testing.T) {
	// Each fault returns the replicas that it cuts off.
	type fault func(c *simCluster, leader string, followers []string) []string
	for name, tt := range map[string]struct {
		replicas int
		fault    fault
	}{
		"isolated follower": {3, func(c *simCluster, _ string, followers []string) []string {
			c.isolate(followers[0])
			return followers[:1]
		}},
		"isolated leader": {3, func(c *simCluster, leader string, _ []string) []string {
			c.isolate(leader)
			return []string{leader}
		}},
		"follower cannot send": {3, func(c *simCluster, _ string, followers []string) []string {
			c.cutOutbound(followers[0])
			return followers[:1]
		}},
		"follower cannot receive": {3, func(c *simCluster, _ string, followers []string) []string {
			c.cutInbound(followers[0])
			return followers[:1]
		}},
		"follower reaches only a follower": {3, func(c *simCluster, leader string, followers []string) []string {
			c.net.Partition([]string{leader}, followers[:1])
			return followers[:1]
		}},
		// Raft keeps working over the leader's connections, but the follower cannot forward anything.
		"follower cannot connect to the leader": {3, func(c *simCluster, leader string, followers []string) []string {
			c.refuseDials(followers[0], leader)
			return followers[:1]
		}},
		"leader cannot connect to the follower": {3, func(c *simCluster, leader string, followers []string) []string {
			c.refuseDials(leader, followers[0])
			return followers[:1]
		}},
		"two of five": {5, func(c *simCluster, _ string, followers []string) []string {
			c.net.Partition(followers[:2], c.idsExcept(followers[:2]...))
			return followers[:2]
		}},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: tt.replicas, latency: time.Millisecond,
					tune: fewIdleMessages})
				c.waitConverged()
				time.Sleep(reportInterval)
				leader := c.waitLeader().NodeID()
				want := map[string]Connectivity{}
				for _, id := range tt.fault(c, leader, c.idsExcept(leader)) {
					want[id] = Partitioned
				}
				time.Sleep(3 * time.Second)
				c.wantConnectivity(nil) // A short interruption moves no clients.
				time.Sleep(detectionLimit - 3*time.Second)
				c.wantConnectivity(want)
				for _, node := range c.nodes() {
					if err := node.Ready(); errors.Is(err, ErrPartitioned) != (want[node.NodeID()] == Partitioned) {
						t.Errorf("Ready of %s: got %v, want ErrPartitioned only in the minority", node.NodeID(), err)
					}
					if _, err := node.Read(t.Context(), Read{}); err != nil {
						t.Errorf("stale read at %s: got %v, want success", node.NodeID(), err)
					}
				}

				c.refusedDials.Clear()
				c.net.HealAll()
				c.waitConverged()
				time.Sleep(2 * reportInterval)
				c.wantConnectivity(nil)
			})
		})
	}
}

// TestSim_SurvivorOfQuorumLossIsNotPartitioned tests that a replica whose peers have crashed reports Leaderless,
// because its clients have no better replica to go to.
func TestSim_SurvivorOfQuorumLossIsNotPartitioned(t *testing.T) {
	for name, machineLost := range map[string]bool{"two crashes": false, "a crash and a lost machine": true} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages})
				c.waitConverged()
				leader, followers := c.waitLeader(), c.followers()
				if machineLost {
					c.isolate(leader.NodeID())
				}
				leader.replica.crash()
				followers[0].replica.crash()
				survivor := followers[1]
				for range 30 {
					time.Sleep(time.Second)
					if got := survivor.Connectivity(); got == Partitioned {
						t.Fatalf("got %v, want connected and then leaderless", got)
					}
				}
				c.wantConnectivity(map[string]Connectivity{survivor.NodeID(): Leaderless})
			})
		})
	}
}

// TestSim_RESTProbeDistinguishesPartitionFromQuorumLoss tests that a replica whose peer connections are refused learns
// over REST whether the others have a leader.
func TestSim_RESTProbeDistinguishesPartitionFromQuorumLoss(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var c *simCluster
		clusterSet := make(chan struct{})
		checkReady := func(_ context.Context, nodeID, _ string) (bool, error) {
			<-clusterSet
			for _, node := range c.nodes() {
				if node.NodeID() == nodeID {
					return node.Ready() == nil, nil
				}
			}
			return false, errors.New("connection refused")
		}
		tune := func(o *Options) { o.CheckReady = checkReady }
		c = startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: tune})
		close(clusterSet)
		c.waitConverged()
		time.Sleep(2 * reportInterval)
		follower := c.followers()[0].NodeID()
		c.refuseAllDials(follower)
		time.Sleep(detectionLimit)
		c.wantConnectivity(map[string]Connectivity{follower: Partitioned})

		c.isolate(c.waitLeader().NodeID())
		time.Sleep(detectionLimit)
		c.wantConnectivity(map[string]Connectivity{"n1": Leaderless, "n2": Leaderless, "n3": Leaderless})
	})
}

// TestSim_CutOffFollowerDoesNotDeposeTheLeader tests that a follower whose connections to the leader are refused does
// not force a new term.
func TestSim_CutOffFollowerDoesNotDeposeTheLeader(t *testing.T) {
	for name, tt := range map[string]struct {
		replicas int
		fault    func(c *simCluster, leader string, followers []string)
	}{
		"from all replicas": {3, func(c *simCluster, _ string, followers []string) { c.refuseAllDials(followers[0]) }},
		"from the leader only": {3, func(c *simCluster, leader string, followers []string) {
			c.refuseDials(followers[0], leader)
			c.refuseDials(leader, followers[0])
		}},
		"two of five followers from the leader": {5, func(c *simCluster, leader string, followers []string) {
			for _, follower := range followers[:2] {
				c.refuseDials(follower, leader)
				c.refuseDials(leader, follower)
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: tt.replicas, latency: time.Millisecond})
				c.waitConverged()
				leader := c.waitLeader()
				term := leader.Term()
				for _, outage := range []time.Duration{100 * time.Millisecond, time.Second, 4 * time.Second} {
					tt.fault(c, leader.NodeID(), c.idsExcept(leader.NodeID()))
					time.Sleep(outage)
					c.refusedDials.Clear()
					time.Sleep(time.Second)
					c.waitConverged()
					if got := c.waitLeader(); got != leader || got.Term() != term {
						t.Fatalf("after an outage of %v: got leader %s in term %d, want %s in term %d",
							outage, got.NodeID(), got.Term(), leader.NodeID(), term)
					}
				}
			})
		})
	}
}
