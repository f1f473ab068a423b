package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestFollower_AppliesCommittedEntries tests that every replica applies a committed entry and knows the leader. A
// follower serves linearizable reads, but redirects proposals to the leader.
func TestFollower_AppliesCommittedEntries(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		leader := c.waitLeader()
		applied := mustPropose(t, leader, "cmd:1")
		for _, n := range c.nodes() {
			mustRead(t, n, Read{MinIndex: applied.Index})
			wantCommands(t, n.fake, "cmd:1")
			waitFor(t, "ready", n.Ready)
			if got, ok := n.Leader(); !ok || got.NodeID != leader.id {
				t.Errorf("%s: got leader %+v, want %s", n.id, got, leader.id)
			}
		}
		for _, follower := range c.followers() {
			_, err := follower.Propose(t.Context(), []byte("cmd:2"))
			wantError(t, "Propose", err, ErrNotLeader)
			if redirect, ok := errors.AsType[*NotLeaderError](err); !ok || redirect.Leader.NodeID != leader.id {
				t.Errorf("Propose: got %v, want a NotLeaderError that names %s", err, leader.id)
			}
			wantError(t, "Transfer", follower.Transfer(t.Context(), follower.id), ErrNotLeader)
			wantEqual(t, "staleness", mustRead(t, follower, Read{Consistency: Linearizable}).Staleness, 0)
		}
	})
}

// TestRead_HealthyReplicasAreFresh tests that every replica of a healthy cluster reports a small staleness, and can
// meet an even tighter bound on request.
func TestRead_HealthyReplicasAreFresh(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{})
		c.waitConverged()
		waitFor(t, "ready", c.allReady)
		time.Sleep(healthyStaleness) // The followers learn the leader's clock.
		for _, n := range c.nodes() {
			for _, bound := range []time.Duration{time.Second, time.Millisecond} {
				got := mustRead(t, n, Read{Consistency: Bounded, MaxStaleness: bound})
				wantAtMost(t, "staleness of a bounded read on "+n.id, got.Staleness, min(bound, healthyStaleness))
			}
			wantAtMost(t, "staleness on "+n.id, mustRead(t, n, Read{}).Staleness, healthyStaleness)
		}
	})
}

// TestFollower_ReadyOnlyWhenCaughtUp tests that a follower is ready only if it has caught up with the current leader
// and its state is not too stale.
func TestFollower_ReadyOnlyWhenCaughtUp(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		leader, follower, other := c.waitLeader(), c.followers()[0], c.followers()[1]
		waitFor(t, "ready", follower.Ready)

		// A short lag is normal under load, and must not make readiness flap.
		resume := follower.fake.pause()
		for range 3 {
			mustPropose(t, leader, "cmd:1")
		}
		time.Sleep(time.Second)
		wantError(t, "Ready 1s behind", follower.Ready(), nil)
		time.Sleep(maxReadyStaleness)
		wantContains(t, "Ready 6s behind", fmt.Sprint(follower.Ready()), " is 6")

		testutil.Must(t, leader.Transfer(t.Context(), other.id))
		waitUntil(t, "the transfer completes", other.IsLeader)
		time.Sleep(2 * reportRetryInterval)
		want := fmt.Sprintf("applied index %d of ", follower.fake.Applied())
		wantContains(t, "Ready behind a new leader", fmt.Sprint(follower.Ready()), want)
		resume()
		waitFor(t, "ready", follower.Ready)

		// Make the follower forget the leader's commit index, until the next message.
		follower.freshness.mu.Lock()
		follower.freshness.leaderTerm = 0
		follower.freshness.mu.Unlock()
		wantContains(t, "Ready without the commit index", fmt.Sprint(follower.Ready()), "not known yet")
		waitFor(t, "ready", follower.Ready)
	})
}

// TestLeader_IsolatedCannotCommit tests that a leader without a quorum reports an unknown outcome for a pending
// proposal, steps down, and serves only reads that tolerate its staleness. Committed entries survive.
func TestLeader_IsolatedCannotCommit(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		old := c.waitLeader()
		mustPropose(t, old, "cmd:committed")
		time.Sleep(healthyStaleness) // The voters confirm the leadership, so the staleness is known.

		c.isolate(old.id)
		_, err := old.Propose(t.Context(), []byte("cmd:pending"))
		wantErrors(t, "Propose without a quorum", err, ErrUnknownOutcome, raft.ErrLeadershipLost)
		_, err = old.Propose(t.Context(), []byte("cmd:rejected"))
		wantError(t, "Propose after stepping down", err, ErrNoLeader)
		wantError(t, "Ready", old.Ready(), ErrNoLeader)
		_, err = old.Read(timeoutContext(t, time.Second), Read{Consistency: Bounded, MaxStaleness: time.Millisecond})
		wantErrors(t, "read with a tight bound", err, ErrStale, context.DeadlineExceeded)
		wantAtLeast(t, "staleness", mustRead(t, old, Read{}).Staleness, time.Second)
		mustRead(t, old, Read{Consistency: Bounded, MaxStaleness: time.Hour})

		c.heal()
		leader := c.waitLeader()
		mustPropose(t, leader, "cmd:new")
		waitFor(t, "ready", c.allReady)
		c.wantApplied([]string{"cmd:committed", "cmd:new"}, c.replicas()...)
		wantEqual(t, "role", leader.Status().Role, "leader")
		wantEqual(t, "members", len(leader.Status().Nodes), 3)
		for _, n := range c.nodes() {
			waitUntil(t, n.id+" is a reachable voter", func() bool {
				status := leader.statusOf(n.id)
				return pointsTo(status.Reachable, true) && status.Voter
			})
		}
	})
}
