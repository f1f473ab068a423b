//test:tier gate
package cluster

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// clone returns a replica on another host with a snapshot of r's disk. The clone is not started, and the cluster's
// faults and checks ignore it. If it leads or applies a foreign entry, the history reports that.
func (r *simReplica) clone(hostname string) *simReplica {
	d := r.disk.snapshotVolume(r.c.opts.seed)
	clone := &simReplica{c: r.c, id: r.id, hostname: hostname, disk: d, isClone: true}
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	r.c.clones = append(r.c.clones, clone)
	return clone
}

// cloneAll clones all replicas. The clones list each other in --join, as in a cloned namespace.
func (c *simCluster) cloneAll(prefix string) (clones []*simReplica) {
	var hostnames []string
	for _, r := range c.replicas() {
		hostnames = append(hostnames, prefix+r.id)
		clones = append(clones, r.clone(prefix+r.id))
	}
	for _, clone := range clones {
		clone.join = hostnames
	}
	return clones
}

// wantExcluded checks that a clone is not a member, does not lead, and cannot write.
func (c *simCluster) wantExcluded(clone *simReplica) {
	c.t.Helper()
	for _, node := range c.nodes() {
		for _, s := range node.configuration().Servers {
			if string(s.Address) == clone.addr() {
				c.t.Errorf("%s: got the clone at %s in the configuration, want only originals",
					node.NodeID(), clone.addr())
			}
		}
	}
	node := clone.node()
	if node == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	_, err := node.Submit(ctx, noopEntry())
	if err == nil || node.raft().State() == raft.Leader || node.Ready() == nil {
		c.t.Errorf("clone at %s: got role %s, Submit error %v and Ready error %v, want no leader and two errors",
			clone.hostname, node.Role(), err, node.Ready())
	}
}

// wantRejected checks that a clone has stopped with an error that says what to do.
func (c *simCluster) wantRejected(clone *simReplica) {
	c.t.Helper()
	if clone.node() != nil {
		c.t.Fatalf("clone at %s: got running (Ready: %v), want stopped", clone.hostname, clone.node().Ready())
	}
	wantError(c.t, "restart of the clone at "+clone.hostname, clone.tryStart(), ErrDataDir, "kvctrld detach")
}

// TestSim_CloneIsNotTheMember tests that a process on a copy of a member's disk never takes that member's place, even
// while the original is down, and that it stops with an explanation.
func TestSim_CloneIsNotTheMember(t *testing.T) {
	// Each case clones the original, and may stop it. It returns the clones, which are started afterward.
	for name, prepare := range map[string]func(c *simCluster, original *simReplica) []*simReplica{
		"one volume": func(_ *simCluster, original *simReplica) []*simReplica {
			return []*simReplica{original.clone("copy")}
		},
		"one volume with the original's join list": func(c *simCluster, original *simReplica) []*simReplica {
			clone := original.clone("copy")
			clone.join = c.idsExcept()
			return []*simReplica{clone}
		},
		"a VM that advertises the original's address": func(_ *simCluster, original *simReplica) []*simReplica {
			clone := original.clone("copy")
			clone.advertise = original.addr()
			return []*simReplica{clone}
		},
		"all volumes": func(c *simCluster, _ *simReplica) []*simReplica { return c.cloneAll("copy-") },
		"all volumes without a join list": func(c *simCluster, _ *simReplica) []*simReplica {
			clones := c.cloneAll("copy-")
			for _, clone := range clones {
				clone.join = nil
			}
			return clones
		},
		"one volume after a write, with the original down": func(c *simCluster, original *simReplica) []*simReplica {
			clone := original.clone("copy")
			c.waitConverged()
			time.Sleep(1500 * time.Millisecond)
			original.crash()
			return []*simReplica{clone}
		},
		"one volume of an idle cluster, with the original down": func(c *simCluster,
			original *simReplica) []*simReplica {
			clone := original.clone("copy")
			time.Sleep(5 * time.Second)
			original.stop()
			return []*simReplica{clone}
		},
		"all volumes, copied while the original is down": func(c *simCluster, original *simReplica) []*simReplica {
			original.crash()
			return c.cloneAll("copy-")
		},
	} {
		for _, role := range []string{"leader", "follower"} {
			t.Run(name+"/"+role, func(t *testing.T) {
				inVirtualTime(t, func(t *testing.T) {
					c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages})
					time.Sleep(3 * time.Second)
					c.waitConverged()
					original := c.waitLeader().replica
					if role == "follower" {
						original = c.followers()[0].replica
					}
					clones := prepare(c, original)
					for _, clone := range clones {
						clone.start()
					}
					wantExcludedFor := func(d time.Duration) {
						for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
							for _, clone := range clones {
								c.wantExcluded(clone)
							}
						}
					}
					wantExcludedFor(6 * time.Second)
					original.stop()
					wantExcludedFor(6 * time.Second)
					original.start()
					wantExcludedFor(4 * time.Second)
					c.waitConverged()
					waitFor(t, "the original is ready", original.node().Ready)
					for _, clone := range clones {
						c.wantRejected(clone)
					}
				})
			})
		}
	}
}

// TestSim_MovedReplicaIsNotAClone tests that a replica that moves to another host with its disk remains a member, and
// that the volume it left behind counts as the clone.
func TestSim_MovedReplicaIsNotAClone(t *testing.T) {
	skipAddressChangeUnderRace(t)
	for name, tt := range map[string]struct {
		moving   int  // number of replicas, starting with the leader
		withJoin bool // they list all replicas in --join
		// sameJoin is true if the moved replicas list only each other, by names that have moved with them.
		sameJoin bool
	}{
		"one":                           {moving: 1, withJoin: true},
		"one without a join list":       {moving: 1},
		"two":                           {moving: 2, withJoin: true},
		"two that list only each other": {moving: 2, sameJoin: true},
		"all":                           {moving: 3, withJoin: true},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages})
				time.Sleep(5 * time.Second)
				c.waitConverged()
				moving := append([]*simNode{c.waitLeader()}, c.followers()...)[:tt.moving]
				first := moving[0].replica
				for _, node := range moving {
					node.replica.crash()
				}
				old := first.clone(first.hostname)
				for _, node := range moving {
					node.replica.hostname = "new-" + node.NodeID()
				}
				for _, node := range moving {
					r := node.replica
					if tt.withJoin {
						for _, listed := range c.replicas() {
							r.join = append(r.join, listed.hostname)
						}
					}
					if tt.sameJoin {
						r.join = []string{first.hostname, moving[1].replica.hostname}
						slices.Sort(r.join)
						// The data directory says that the replica had the same list before the move.
						r.disk.setFile("join", urlOf(r.join[0])+","+urlOf(r.join[1]))
					}
					r.start()
				}
				began := time.Now()
				for _, node := range c.nodes() {
					waitFor(t, "ready", node.Ready)
				}
				wantAtMost(t, "time until ready", time.Since(began), 8*time.Second)
				time.Sleep(3 * time.Second)
				c.waitConverged()

				old.start()
				time.Sleep(5 * time.Second)
				c.wantExcluded(old)
				if tt.moving == 1 { // Otherwise it cannot reach a majority to confirm that it is a clone.
					c.wantRejected(old)
				}
				for _, node := range c.nodes() {
					wantError(t, "Ready of "+node.id, node.Ready(), nil)
					wantEqual(t, "clone marker of "+node.id, node.replica.disk.file(disk.CopiedFile), "")
				}
			})
		})
	}
}
