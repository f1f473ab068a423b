package cluster

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// clone returns a replica on another host with a snapshot of r's disk. The clone is not started, and the cluster's
// faults and checks ignore it. If it leads or applies a foreign entry, the history reports that.
func (r *simReplica) clone(place string) *simReplica {
	d := r.disk.snapshotVolume(r.c.opts.seed)
	clone := &simReplica{c: r.c, id: r.id, place: place, host: r.c.net.Host(place), disk: d}
	clone.fatal = func(error) { clone.crash() }
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	r.c.clones = append(r.c.clones, clone)
	return clone
}

// cloneAll clones all replicas. The clones list each other in --join, as in a cloned namespace.
func (c *simCluster) cloneAll(prefix string) (clones []*simReplica) {
	var places []string
	for _, r := range c.all() {
		places = append(places, prefix+r.id)
		clones = append(clones, r.clone(prefix+r.id))
	}
	for _, clone := range clones {
		clone.join = places
	}
	return clones
}

// wantKeptOut checks that a clone is not a member, does not lead, and cannot write.
func (c *simCluster) wantKeptOut(clone *simReplica) {
	c.t.Helper()
	for _, l := range c.up() {
		for _, s := range l.configuration().Servers {
			if string(s.Address) == clone.addr() {
				c.t.Errorf("%s lists the clone at %s as a member", l.NodeID(), clone.addr())
			}
		}
	}
	l := clone.now()
	if l == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	_, err := l.Submit(ctx, fsm.EncodeLivenessReport(registry.LivenessReport{At: now()}))
	if err == nil || l.raft().State() == raft.Leader || l.Ready() == nil {
		c.t.Errorf("the clone at %s is a %s; write: %v; ready: %v", clone.place, l.Role(), err, l.Ready())
	}
}

// wantRefused checks that a clone has stopped with an error that says what to do.
func (c *simCluster) wantRefused(clone *simReplica) {
	c.t.Helper()
	if clone.now() != nil {
		c.t.Fatalf("the clone at %s still runs: %v", clone.place, clone.now().Ready())
	}
	if err := clone.tryStart(); !errors.Is(err, ErrDataDir) || !strings.Contains(err.Error(), "kvctrld detach") {
		c.t.Errorf("restart of the clone at %s: %v, want a refusal that names kvctrld detach", clone.place, err)
	}
}

func TestSim_CloneIsNotTheMember(t *testing.T) {
	// Each case clones the victim, and may stop it. It returns the clones, which are started afterward.
	for name, prepare := range map[string]func(c *simCluster, victim *simReplica) []*simReplica{
		"one volume": func(_ *simCluster, victim *simReplica) []*simReplica {
			return []*simReplica{victim.clone("copy")}
		},
		"one volume with the original's join list": func(c *simCluster, victim *simReplica) []*simReplica {
			clone := victim.clone("copy")
			clone.join = c.others()
			return []*simReplica{clone}
		},
		"a VM that advertises the original's address": func(_ *simCluster, victim *simReplica) []*simReplica {
			clone := victim.clone("copy")
			clone.advertise = victim.addr()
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
		"one volume after a write, with the original down": func(c *simCluster, victim *simReplica) []*simReplica {
			clone := victim.clone("copy")
			c.settle()
			c.wait(1500 * time.Millisecond)
			victim.crash()
			return []*simReplica{clone}
		},
		"one volume of an idle cluster, with the original down": func(c *simCluster, victim *simReplica) []*simReplica {
			clone := victim.clone("copy")
			c.wait(5 * time.Second)
			victim.stop()
			return []*simReplica{clone}
		},
		"all volumes, copied while the original is down": func(c *simCluster, victim *simReplica) []*simReplica {
			victim.crash()
			return c.cloneAll("copy-")
		},
	} {
		for _, role := range []string{"leader", "follower"} {
			t.Run(name+"/"+role, func(t *testing.T) {
				simulated(t, func(t *testing.T) {
					c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
					c.wait(3 * time.Second)
					c.settle()
					victim := c.mustLead().replica
					if role == "follower" {
						victim = c.followers()[0].replica
					}
					clones := prepare(c, victim)
					for _, clone := range clones {
						clone.start()
					}
					watch := func(d time.Duration) {
						for end := time.Now().Add(d); time.Now().Before(end); c.wait(200 * time.Millisecond) {
							for _, clone := range clones {
								c.wantKeptOut(clone)
							}
						}
					}
					watch(6 * time.Second)
					victim.stop()
					watch(6 * time.Second)
					victim.start()
					watch(4 * time.Second)
					c.settle()
					await(t, "the original is ready", victim.now().Ready)
					for _, clone := range clones {
						c.wantRefused(clone)
					}
				})
			})
		}
	}
}

// A replica that really moves remains a member, and its old volume becomes the copy.
func TestSim_MovedReplicaIsNoCopy(t *testing.T) {
	movesMember(t)
	for name, tc := range map[string]struct {
		moving   int
		withJoin bool
		// sameJoin is true if the moved replicas list only each other, by names that have moved with them.
		sameJoin bool
	}{
		"one": {1, true, false}, "one without a join list": {1, false, false}, "two": {2, true, false},
		"two that list only each other": {2, false, true}, "all": {3, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
				c.wait(5 * time.Second)
				c.settle()
				moving := append([]*simLife{c.mustLead()}, c.followers()...)[:tc.moving]
				first := moving[0].replica
				for _, l := range moving {
					l.replica.crash()
				}
				old := first.clone(first.place)
				for _, l := range moving {
					l.replica.place = "new-" + l.NodeID()
					l.replica.host = c.net.Host(l.replica.place)
				}
				for _, l := range moving {
					for _, r := range c.all() {
						if tc.withJoin {
							l.replica.join = append(l.replica.join, r.place)
						}
					}
					if tc.sameJoin {
						l.replica.join = slices.Sorted(slices.Values([]string{first.place, moving[1].replica.place}))
						l.replica.disk.vars[string(fileKey("join"))] =
							urlOf(l.replica.join[0]) + "," + urlOf(l.replica.join[1])
					}
					l.replica.start()
				}
				began := time.Now()
				for _, l := range c.up() {
					await(t, "ready", l.Ready)
				}
				if took := time.Since(began); took > 8*time.Second {
					t.Errorf("ready after %v", took)
				}
				c.wait(3 * time.Second)
				c.settle()

				old.start()
				c.wait(5 * time.Second)
				c.wantKeptOut(old)
				if tc.moving == 1 { // Otherwise it knows the address of no majority.
					c.wantRefused(old)
				}
				for _, l := range c.up() {
					if err := l.Ready(); err != nil || l.replica.disk.file(disk.CopiedFile) != "" {
						t.Errorf("%s after the old volume came back: %v", l.NodeID(), err)
					}
				}
			})
		})
	}
}
