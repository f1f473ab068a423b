package cluster

import (
	"testing"
	"time"
)

// TestSim_Partition tests that the majority side of a partition keeps committing, while the minority serves only stale
// reads. When the partition heals, the minority catches up without causing an election.
func TestSim_Partition(t *testing.T) {
	for _, tt := range []struct {
		name             string
		replicas         int
		minority         int // number of replicas
		leaderInMinority bool
	}{
		{"one follower of three replicas", 3, 1, false},
		{"leader of three replicas", 3, 1, true},
		{"two followers of five replicas", 5, 2, false},
		{"leader and one follower of five replicas", 5, 2, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: tt.replicas, latency: time.Millisecond,
					operations: true})
				c.load.slowdown = 2
				leader := c.waitLeader()
				minority := c.followers()[:tt.minority]
				if tt.leaderInMinority {
					minority[0] = leader
				}
				var ids []string
				for _, node := range minority {
					ids = append(ids, node.NodeID())
				}
				c.load.start()
				time.Sleep(time.Second)

				term, before := leader.Term(), c.history.stats()
				c.net.Partition(ids, c.idsExcept(ids...))
				time.Sleep(700 * time.Millisecond) // longer than the leader's lease
				for _, node := range minority {
					wantOnlyStaleReads(t, node)
				}
				time.Sleep(5 * time.Second)
				after := c.history.stats()
				wantAtLeast(t, "writes during the partition", after.acked-before.acked, 100)
				if !tt.leaderInMinority {
					c.wantLeader(leader, term)
				}

				c.heal()
				time.Sleep(time.Second)
				c.load.stop()
				c.waitConverged()
				c.load.verify(c.waitLeader())
				for _, node := range minority {
					waitFor(t, "ready again", node.Ready)
				}
				wantEqual(t, "elections after the partition healed", c.history.stats().terms-after.terms, 0)
			})
		})
	}
}

// wantOnlyStaleReads checks that a node without a quorum fails writes and fresh reads, and reports its staleness.
func wantOnlyStaleReads(t *testing.T, node *simNode) {
	t.Helper()
	ctx := timeoutContext(t, 3*time.Second)
	if _, err := node.Propose(ctx, noopEntry()); !retryable(err) {
		t.Errorf("Propose on %s: got %v, want a retryable error", node.id, err)
	}
	if f, err := node.Read(ctx, Read{Consistency: Linearizable}); err == nil {
		t.Errorf("linearizable read on %s: got index %d, want an error", node.NodeID(), f.Index)
	}
	if f, err := node.Read(ctx, Read{Consistency: Bounded, MaxStaleness: 100 * time.Millisecond}); err == nil {
		t.Errorf("bounded read on %s: got %+v, want an error", node.NodeID(), f)
	}
	f, err := node.Read(ctx, Read{})
	wantError(t, "stale read on "+node.id, err, nil)
	wantAtLeast(t, "staleness of "+node.id, f.Staleness, 500*time.Millisecond)
}

// TestSim_AsymmetricLinks tests that a leader keeps its term as long as it has two-way links to a majority. Otherwise
// another replica takes over, if any has such links.
func TestSim_AsymmetricLinks(t *testing.T) {
	const leader, a, b = 0, 1, 2 // a and b are the followers
	type link struct{ from, to int }
	for _, tt := range []struct {
		name           string
		cut            []link
		wantSameLeader bool
		wantCommits    bool
	}{
		{"follower cannot send", []link{{a, leader}, {a, b}}, true, true},
		{"follower cannot receive", []link{{leader, a}, {b, a}}, true, true},
		{"follower to leader", []link{{a, leader}}, true, true},
		{"leader to follower", []link{{leader, a}}, true, true},
		{"between the followers", []link{{a, b}, {b, a}}, true, true},
		{"between leader and follower", []link{{leader, a}, {a, leader}}, true, true},
		{"leader cannot receive", []link{{a, leader}, {b, leader}}, false, true},
		{"leader cannot send", []link{{leader, a}, {leader, b}}, false, true},
		{"one-way ring", []link{{leader, a}, {a, b}, {b, leader}}, false, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, operations: true})
				c.load.slowdown = 3
				nodes := append([]*simNode{c.waitLeader()}, c.followers()...)
				term := nodes[leader].Term()
				c.load.start()
				time.Sleep(time.Second)

				for _, link := range tt.cut {
					c.net.Cut(nodes[link.from].id, nodes[link.to].id)
				}
				time.Sleep(5 * time.Second) // Any election completes.
				before := c.history.stats().acked
				time.Sleep(5 * time.Second)
				if writes := c.history.stats().acked - before; tt.wantCommits {
					wantAtLeast(t, "writes in five seconds", writes, 100)
				} else {
					wantEqual(t, "writes without a quorum", writes, 0)
				}
				if tt.wantSameLeader {
					c.wantLeader(nodes[leader], term)
				}

				c.heal()
				time.Sleep(time.Second)
				c.load.stop()
				c.waitConverged()
				c.load.verify(c.waitLeader())
				if tt.wantSameLeader {
					c.wantLeader(nodes[leader], term)
				}
			})
		})
	}
}
