//test:tier gate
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
		{name: "one follower of three replicas", replicas: 3, minority: 1},
		{name: "leader of three replicas", replicas: 3, minority: 1, leaderInMinority: true},
		{name: "two followers of five replicas", replicas: 5, minority: 2},
		{name: "leader and one follower of five replicas", replicas: 5, minority: 2, leaderInMinority: true},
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
	type outcome int
	const (
		sameLeader outcome = iota
		newLeader
		noQuorum
	)
	for _, tt := range []struct {
		name string
		cut  []link
		want outcome
	}{
		{"follower cannot send", []link{{a, leader}, {a, b}}, sameLeader},
		{"follower cannot receive", []link{{leader, a}, {b, a}}, sameLeader},
		{"follower to leader", []link{{a, leader}}, sameLeader},
		{"leader to follower", []link{{leader, a}}, sameLeader},
		{"between the followers", []link{{a, b}, {b, a}}, sameLeader},
		{"between leader and follower", []link{{leader, a}, {a, leader}}, sameLeader},
		{"leader cannot receive", []link{{a, leader}, {b, leader}}, newLeader},
		{"leader cannot send", []link{{leader, a}, {leader, b}}, newLeader},
		{"one-way ring", []link{{leader, a}, {a, b}, {b, leader}}, noQuorum},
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
				if writes := c.history.stats().acked - before; tt.want != noQuorum {
					wantAtLeast(t, "writes in five seconds", writes, 100)
				} else {
					wantEqual(t, "writes without a quorum", writes, 0)
				}
				if tt.want == sameLeader {
					c.wantLeader(nodes[leader], term)
				}

				c.heal()
				time.Sleep(time.Second)
				c.load.stop()
				c.waitConverged()
				c.load.verify(c.waitLeader())
				if tt.want == sameLeader {
					c.wantLeader(nodes[leader], term)
				}
			})
		})
	}
}
