package cluster

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// Empty replicas bootstrap a cluster with a two-phase commit, called an attempt. The replica with the smallest ID, the
// founder, coordinates it. A replica that has prepared an attempt stays bound to it until the founder commits or
// aborts.

// newAttempt returns an attempt to bootstrap a cluster of these nodes. The first is the founder.
func newAttempt(clusterID string, ids ...string) []byte {
	attempt := members.Attempt{Cluster: clusterID}
	for _, id := range ids {
		attempt.Nodes = append(attempt.Nodes, Identity{NodeID: id, PeerAddr: id + ":9400", URL: urlOf(id)})
	}
	return mustMarshal(attempt)
}

// crashOnWrite crashes the victim right after writer first writes the file, and then closes the channel.
func crashOnWrite(victim, writer *simReplica, file string) <-chan struct{} {
	crashed := make(chan struct{})
	crash := sync.OnceFunc(func() {
		victim.crash()
		close(crashed)
	})
	writer.disk.onFileWrite = func(name string) {
		if name == file {
			crash()
		}
	}
	return crashed
}

// TestBootstrap_AnyStartOrder tests that three empty replicas form one cluster, in whatever order they start.
//
//test:race nightly
func TestBootstrap_AnyStartOrder(t *testing.T) {
	for _, order := range [][]string{
		{"n1", "n2", "n3"}, {"n1", "n3", "n2"}, {"n2", "n1", "n3"}, {"n2", "n3", "n1"}, {"n3", "n1", "n2"},
		{"n3", "n2", "n1"},
	} {
		for _, pause := range []time.Duration{0, 300 * time.Millisecond, 2500 * time.Millisecond} {
			t.Run(strings.Join(order, " ")+" "+pause.String(), func(t *testing.T) {
				inVirtualTime(t, func(t *testing.T) {
					c := newSim(t, simOptions{fakeFSM: true})
					n1, n2, n3 := c.addThreeEmpty()
					for _, id := range order {
						c.replica(id).start()
						time.Sleep(pause)
					}
					begin := time.Now()
					c.waitMembers(n1, n2, n3)
					wantAtMost(t, "time to bootstrap after the last start", time.Since(begin), 10*time.Second)
					mustPropose(t, c.waitLeader(), "cmd:1")
				})
			})
		}
	}
}

// TestBootstrap_ReportsMissingReplicas tests that a waiting replica lists the peers that it has found and those that
// are missing.
func TestBootstrap_ReportsMissingReplicas(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.addThreeEmpty()
		n1.start()
		n2.start()
		time.Sleep(10 * time.Second)
		for _, r := range []*simReplica{n1, n2} {
			wantError(t, "Ready of "+r.id, r.node().Ready(), ErrForming, "3 replicas",
				`"n1" at http://n1:9000`, `"n2" at http://n2:9000`, "missing: http://n3:9000 (connection refused)")
		}
		n3.start()
		c.waitMembers(n1, n2, n3)
	})
}

// TestBootstrap_LateReplicaJoins tests that a replica that restarts while it waits counts only once, and that one that
// starts after the bootstrap joins the existing cluster.
func TestBootstrap_LateReplicaJoins(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		names := []string{"n1", "n2", "n3"}
		n1, n2 := c.addEmpty("n1", 2, names...), c.addEmpty("n2", 2, names...)
		n3 := c.addEmpty("n3", 2, names...)
		n1.start()
		time.Sleep(1500 * time.Millisecond)
		n1.stop()
		n1.start()
		n2.start()
		c.waitMembers(n1, n2)
		id := n1.node().Identity().ClusterID
		n3.start()
		c.waitMembers(n1, n2, n3)
		wantEqual(t, "cluster ID of n3", n3.node().Identity().ClusterID, id)
	})
}

// TestBootstrap_SurvivesRestarts tests that a bootstrap completes despite random crashes and restarts.
func TestBootstrap_SurvivesRestarts(t *testing.T) {
	forEachSeed(t, seeds{quick: 1, long: 10}, func(t *testing.T, seed uint64) {
		c := newSim(t, simOptions{fakeFSM: true, seed: seed})
		c.addThreeEmpty()
		c.startAll()
		for range 6 {
			time.Sleep(c.randomDuration(1500 * time.Millisecond))
			r := c.randomReplica()
			if c.rand.IntN(2) == 0 {
				r.crash()
			} else {
				r.stop()
			}
			time.Sleep(c.randomDuration(500 * time.Millisecond))
			r.start()
		}
		c.waitMembers(c.replicas()...)
		mustPropose(t, c.waitLeader(), "cmd:1")
	})
}

// TestBootstrap_SurvivesPartitions tests that link failures may delay a bootstrap, but never produce two clusters.
func TestBootstrap_SurvivesPartitions(t *testing.T) {
	forEachSeed(t, seeds{quick: 1, long: 6}, func(t *testing.T, seed uint64) {
		c := newSim(t, simOptions{fakeFSM: true, seed: seed, peerFaultsOnly: true})
		ids := []string{"n1", "n2", "n3", "n4", "n5"}
		for _, id := range ids {
			c.addEmpty(id, 3, ids...).start()
		}
		for range 8 {
			from, to := c.randomPair()
			c.net.Cut(from.id, to.id)
			time.Sleep(c.randomDuration(2500 * time.Millisecond))
			if c.rand.IntN(3) == 0 {
				c.heal()
			}
		}
		c.heal()
		c.waitMembers(c.replicas()...)
	})
}

// TestBootstrap_PrefersExistingCluster tests that empty replicas join an existing cluster, even if there are enough of
// them to bootstrap a new one.
func TestBootstrap_PrefersExistingCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		old := c.addEmpty("n9", 1).start()
		c.waitMembers(old)
		mustPropose(t, old.node(), "cmd:old")
		names := []string{"n1", "n2", "n9"}
		n1, n2 := c.addEmpty("n1", 2, names...), c.addEmpty("n2", 2, names...)
		n1.start()
		n2.start()
		c.waitMembers(n1, n2, old)
		wantCommands(t, n1.node().fake, "cmd:old")
		wantCommands(t, n2.node().fake, "cmd:old")
	})
}

// TestBootstrap_MemberIgnoresSettings tests that a replica that already has a cluster keeps it when it restarts with
// bootstrap settings, and that its empty peers join it.
func TestBootstrap_MemberIgnoresSettings(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n3 := c.addEmpty("n3", 1).start()
		c.waitMembers(n3)
		id := n3.node().Identity().ClusterID
		n3.stop()
		n3.bootstrapExpect, n3.join = 3, []string{"n1", "n2", "n3"}
		n3.start()
		c.waitMembers(n3)
		n1, n2 := c.addEmpty("n1", 3, "n1", "n2", "n3"), c.addEmpty("n2", 3, "n1", "n2", "n3")
		n1.start()
		n2.start()
		c.waitMembers(n1, n2, n3)
		wantEqual(t, "cluster ID of n1", n1.node().Identity().ClusterID, id)
	})
}

// TestBootstrap_AmbiguousJoinList tests that a replica whose --join list leads to two clusters joins neither.
func TestBootstrap_AmbiguousJoinList(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		a, b := c.addEmpty("a", 1).start(), c.addEmpty("b", 1).start()
		c.waitMembers(a)
		c.waitMembers(b)
		joiner := c.addEmpty("c", 0, "a", "b").start().node()
		time.Sleep(10 * time.Second)
		wantError(t, "Ready", joiner.Ready(), ErrForming, "different clusters")
		wantEqual(t, "cluster ID", joiner.Identity().ClusterID, "")
	})
}

// TestBootstrap_DuplicateNodeID tests that all replicas report that two have the same ID, instead of bootstrapping.
func TestBootstrap_DuplicateNodeID(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1 := c.addEmpty("n1", 3, "n1", "n2", "n3").start()
		n2 := c.addEmpty("n2", 3, "n1", "n2", "n3").start()
		twin := c.addEmpty("n1", 3, "n1", "n2", "n3")
		twin.hostname = "n3"
		twin.start()
		time.Sleep(8 * time.Second)
		for _, r := range []*simReplica{n1, n2, twin} {
			wantError(t, "Ready on host "+r.hostname, r.node().Ready(), ErrForming, `duplicate node id "n1"`,
				n1.url(), twin.url(), "its own --node-id")
		}
	})
}

// TestBootstrap_MismatchedExpect tests that replicas that disagree on --bootstrap-expect report that instead of
// bootstrapping.
func TestBootstrap_MismatchedExpect(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1 := c.addEmpty("n1", 3, "n1", "n2", "n3").start()
		c.addEmpty("n2", 2, "n1", "n2", "n3").start()
		c.addEmpty("n3", 3, "n1", "n2", "n3").start()
		time.Sleep(8 * time.Second)
		wantError(t, "Ready", n1.node().Ready(), ErrForming,
			`"n2" at http://n2:9000 was started with --bootstrap-expect=2`)
	})
}

// TestBootstrap_SingleNode tests that a replica bootstraps alone only with --bootstrap-expect=1 and no URL but its own
// in --join. Any other URL could be a load balancer, behind which each replica would form its own cluster.
func TestBootstrap_SingleNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		c.waitMembers(c.addEmpty("n1", 1, "n1").start())

		listsPeer := c.addEmpty("n2", 1, "n2", "n3").start()
		expectsZero := c.addEmpty("n4", 0).start()
		behindProxy := c.addEmpty("n5", 1, "proxy")
		behindProxy.tune = func(o *Options) {
			o.Discover = func(ctx context.Context, _ string) (Identity, error) {
				return behindProxy.discover(ctx, behindProxy.url())
			}
		}
		behindProxy.start()
		time.Sleep(8 * time.Second)
		wantError(t, "Ready with an absent peer", listsPeer.node().Ready(), ErrForming,
			"can only join", "http://n3:9000 (connection refused)")
		wantError(t, "Ready with a proxy that leads to itself", behindProxy.node().Ready(), ErrForming,
			"can only join", "start this replica without --join")
		wantError(t, "Ready with --bootstrap-expect=0", expectsZero.node().Ready(), ErrForming,
			`node_id "n4" and peer_addr "n4:9400"`)
	})
}

// TestBootstrap_FounderCrashesBeforeCommit tests that a prepared replica stays bound to the attempt while the founder
// is down, even across a restart. When the founder returns, it aborts the attempt and a new one succeeds.
func TestBootstrap_FounderCrashesBeforeCommit(t *testing.T) {
	for name, loseDisk := range map[string]bool{"disk intact": false, "disk lost": true} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				n1, n2, n3 := c.addThreeEmpty()
				crashed := crashOnWrite(n1, n2, members.AttemptFile)
				c.startAll()
				<-crashed
				time.Sleep(8 * time.Second)
				wantContains(t, "attempt on the founder's disk", n1.disk.file(members.AttemptFile), "n2")
				wantError(t, "Ready of n2", n2.node().Ready(), ErrForming,
					`waiting for node "n1" at`, "empty this replica's data directory")

				n2.stop()
				n2.start()
				time.Sleep(8 * time.Second)
				wantContains(t, "attempt on n2's disk after a restart", n2.disk.file(members.AttemptFile), "n1")

				if loseDisk {
					n1.disk.wipe()
				}
				n1.start()
				c.waitMembers(n1, n2, n3)
			})
		})
	}
}

// TestBootstrap_FounderCrashesAfterCommit tests that a founder that has stored the cluster ID, but no log yet,
// completes the same attempt after a restart.
func TestBootstrap_FounderCrashesAfterCommit(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.addThreeEmpty()
		crashed := crashOnWrite(n1, n1, disk.ClusterIDFile)
		c.startAll()
		<-crashed
		want := strings.TrimSpace(n1.disk.file(disk.ClusterIDFile))
		time.Sleep(8 * time.Second)
		n1.start()
		c.waitMembers(n1, n2, n3)
		wantEqual(t, "cluster ID", n1.node().Identity().ClusterID, want)
	})
}

// TestBootstrap_CompetingFounders tests that at most one of two founders that cannot reach each other succeeds.
func TestBootstrap_CompetingFounders(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true, peerFaultsOnly: true})
		names := []string{"n1", "n2", "n3", "n4", "n5"}
		var all []*simReplica
		c.net.Cut("n1", "n2")
		for _, id := range names {
			all = append(all, c.addEmpty(id, 3, names...).start())
		}
		time.Sleep(10 * time.Second)
		ids := map[string]bool{}
		for _, r := range all {
			if id := r.node().Identity().ClusterID; id != "" {
				ids[id] = true
			}
		}
		if len(ids) > 1 {
			t.Fatalf("got the clusters %v, want at most one", ids)
		}
		c.net.HealAll()
		c.waitMembers(all...)
	})
}

// TestBootstrap_PreparedReplicaJoinsNoOtherCluster tests that a prepared replica waits for its founder, since only the
// founder knows whether the attempt was committed.
func TestBootstrap_PreparedReplicaJoinsNoOtherCluster(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		other := c.addEmpty("n9", 1).start()
		c.waitMembers(other)
		n1, n2 := c.addEmpty("n1", 3, "n1", "n2", "n9"), c.addEmpty("n2", 3, "n1", "n2", "n9")
		n2.disk.setFile(members.AttemptFile, string(newAttempt("c1", "n1", "n2", "n3")))
		n2.start()
		time.Sleep(8 * time.Second)
		wantError(t, "Ready", n2.node().Ready(), ErrForming, `another cluster with node "n1"`,
			other.node().Identity().ClusterID)
		n1.start()
		c.waitMembers(n1, n2, other)
	})
}

// TestBootstrap_RequiresMajority tests that --bootstrap-expect must exceed half of all replicas, including one that
// omits itself from its --join list.
func TestBootstrap_RequiresMajority(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		names := []string{"n1", "n2", "n3", "n4"}
		for _, id := range names {
			c.addEmpty(id, 2, except(names, id)...).start()
		}
		time.Sleep(8 * time.Second)
		for _, r := range c.replicas() {
			wantError(t, r.id, r.node().Ready(), ErrForming,
				"--bootstrap-expect=2 with 4 replicas could form two clusters")
		}
	})
}

// TestBootstrap_RejectsInvalidAttempts tests that a replica prepares only a well-formed attempt that matches its own
// settings and the peers that it sees.
func TestBootstrap_RejectsInvalidAttempts(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.addThreeEmpty()
		n1.start()
		n2.start()
		time.Sleep(5 * time.Second)
		prepareOnN2 := func(attempt []byte) error {
			to := peer.Target{ID: "n2", Addr: n2.addr()}
			_, err := n1.node().port.Call(t.Context(), to, "/cluster/found/agree", attempt)
			return err
		}
		for _, tt := range []struct {
			name     string
			attempt  []byte
			wantErr  error
			wantText string
		}{
			{"undiscovered node", newAttempt("c1", "n1", "n2", "n3"), ErrForming, `does not see node "n3" yet`},
			{"too few nodes", newAttempt("c1", "n1", "n2"), ErrConflict, "--bootstrap-expect=2"},
			{"receiver not listed", newAttempt("c1", "n1", "n3", "n4"), ErrConflict, "is not one of the nodes"},
			{"sender is not the founder", newAttempt("c1", "n0", "n1", "n2"), ErrConflict,
				`bootstrap request on behalf of node "n0"`},
			{"unsorted nodes", newAttempt("c1", "n1", "n3", "n2"), ErrConflict, `"n2" is listed after "n3"`},
			{"no cluster ID", newAttempt("", "n1", "n2", "n3"), ErrConflict, "is not valid"},
		} {
			wantError(t, tt.name, prepareOnN2(tt.attempt), tt.wantErr, tt.wantText)
		}
		n3.start()
		c.waitMembers(n1, n2, n3)
		wantError(t, "already a member", prepareOnN2(newAttempt("c2", "n1", "n2", "n3")), ErrConflict, "in cluster")
	})
}
