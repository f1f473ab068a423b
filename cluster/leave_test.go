package cluster

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// waitRemoved waits until the replica has noticed its removal, stops it, and checks that it cannot restart with its old
// data.
func (r *simReplica) waitRemoved() {
	t := r.c.t
	t.Helper()
	wantError(t, "fatal error of "+r.id, r.waitFatal(30*time.Second), ErrRemoved, r.id, "--data-dir")
	wantError(t, "Ready after the removal", r.node().Ready(), ErrStopped)
	r.stop()
	wantError(t, "restart after the removal", r.tryStart(), ErrRemoved, "empty --data-dir")
}

// TestLeave_Follower tests that the leader removes a follower without losing writes, and that the follower can rejoin
// with an empty disk.
func TestLeave_Follower(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		leaving, other := c.followers()[0].replica, c.followers()[1].replica
		stop := c.startProposing()
		time.Sleep(time.Second)
		wantError(t, "Leave on a follower", leaving.node().Leave(t.Context(), leaving.id, false), ErrNotLeader)

		testutil.Must(t, leader.node().Leave(t.Context(), leaving.id, false))
		leaving.waitRemoved()
		c.waitMembers(leader, other)
		err := leader.node().Leave(t.Context(), leaving.id, false)
		wantError(t, "second Leave", err, ErrUnknownNode, leaving.id, leader.id, other.id)
		c.wantApplied(stop(), leader, other)

		leaving.disk.wipe()
		leaving.start()
		c.waitMembers(n1, n2, n3)
	})
}

// TestLeave_Leader tests that a leader that leaves hands over to a successor, which removes it. The last voter cannot
// leave.
func TestLeave_Leader(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		followers := except([]*simReplica{n1, n2, n3}, leader)
		stop := c.startProposing()
		time.Sleep(time.Second)
		begin := time.Now()
		testutil.Must(t, leader.node().Leave(t.Context(), leader.id, false))
		wantAtMost(t, "duration of Leave", time.Since(begin), time.Second)
		c.waitLeaderAmong(followers...)
		leader.waitRemoved()
		c.waitMembers(followers...)
		c.wantApplied(stop(), followers...)

		leader = c.waitLeaderAmong(followers...)
		last := except(followers, leader)[0]
		testutil.Must(t, leader.node().Leave(t.Context(), leader.id, false))
		leader.waitRemoved()
		c.waitMembers(last)
		for _, force := range []bool{false, true} {
			wantError(t, "Leave of the last voter", last.node().Leave(t.Context(), last.id, force), ErrQuorum,
				"last voter")
		}
		mustPropose(t, last.node(), "cmd:still")
	})
}

// TestLeave_NotifiesAtOnce tests that a removed replica need not ask whether it is still a member, whatever its role,
// and even if the caller stops waiting.
func TestLeave_NotifiesAtOnce(t *testing.T) {
	for _, tt := range []struct {
		name    string
		leads   bool
		timeout time.Duration
	}{
		{"leader", true, time.Minute},
		{"follower", false, time.Minute},
		{"follower, without waiting", false, time.Nanosecond},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				c.bootstrapThree()
				leader, leaving := c.waitLeader().replica, c.followers()[0].replica
				if tt.leads {
					leaving = leader
				}
				ctx, cancel := context.WithTimeout(t.Context(), tt.timeout)
				defer cancel()
				if err := leader.node().Leave(ctx, leaving.id, false); ctx.Err() == nil {
					testutil.Must(t, err)
				}
				wantError(t, "fatal error", leaving.waitFatal(200*time.Millisecond), ErrRemoved)
			})
		})
	}
}

// TestLeave_ForwardsUntilClosed tests that a removed replica can still commit what it has accepted, even after its
// election timeout.
func TestLeave_ForwardsUntilClosed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{})
		c.bootstrapThree()
		leaving := c.waitLeader().replica
		testutil.Must(t, leaving.node().Leave(t.Context(), leaving.id, false))
		wantError(t, "fatal error", leaving.waitFatal(time.Second), ErrRemoved)
		for number := range uint64(5) {
			mustSubmit(t, leaving.node(), registerBatch(1, number+1, 0))
			time.Sleep(time.Second)
		}
	})
}

// TestLeave_PreservesQuorum tests that a voter can be removed only if a majority of the remaining voters is reachable.
func TestLeave_PreservesQuorum(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		followers := except([]*simReplica{n1, n2, n3}, leader)
		down, up := followers[0], followers[1]
		down.stop()
		time.Sleep(3 * time.Second)
		err := leader.node().Leave(t.Context(), up.id, false)
		wantError(t, "Leave of the running follower", err, ErrQuorum, down.id, down.addr(), "force")
		wantError(t, "Leave of the leader", leader.node().Leave(t.Context(), leader.id, false), ErrQuorum, down.id)
		wantEqual(t, "IsLeader after the rejected Leave", leader.node().IsLeader(), true)
		testutil.Must(t, leader.node().Leave(t.Context(), down.id, false))
		c.waitMembers(leader, up)
		// The removed replica learns of its removal when it restarts.
		down.start()
		down.waitRemoved()
		c.waitMembers(leader, up)
	})
}

// TestLeave_Force tests that force removes a voter that the quorum needs. The cluster resumes when the stopped voter
// returns.
func TestLeave_Force(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		followers := except([]*simReplica{n1, n2, n3}, leader)
		down, up := followers[0], followers[1]
		down.stop()
		err := leader.node().Leave(t.Context(), up.id, true)
		if err != nil && !errors.Is(err, ErrUnknownOutcome) {
			t.Errorf("forced Leave: got %v, want success or ErrUnknownOutcome", err)
		}
		down.start()
		c.waitMembers(leader, down)
		up.waitRemoved()
	})
}

// TestLeave_UnknownNode tests that the error for an unknown node lists the members.
func TestLeave_UnknownNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		wantError(t, "Leave", c.waitLeader().Leave(t.Context(), "n9", false), ErrUnknownNode, `"n9"`,
			`"n1", "n2", "n3"`)
		c.waitMembers(n1, n2, n3)
	})
}

// TestLeave_NonVoter tests that a non-voter can be removed, and notices it.
func TestLeave_NonVoter(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		n4 := c.addEmpty("n4", 0).start()
		r := joinRequest(n4)
		r.Voter = false
		if _, err := c.waitLeader().Join(t.Context(), r); err != nil {
			t.Fatal(err)
		}
		waitFor(t, "member", n4.node().Ready)
		testutil.Must(t, c.waitLeader().Leave(t.Context(), "n4", false))
		n4.waitRemoved()
		c.waitMembers(n1, n2, n3)
	})
}

// TestLeave_WhileReplicaIsDown tests that a replica that was removed while it was down learns of that, even if the
// current leader is not in its old configuration.
func TestLeave_WhileReplicaIsDown(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		n3.stop()
		n4 := c.addEmpty("n4", 1, "n1", "n2").start()
		waitFor(t, "ready", n4.node().Ready)
		time.Sleep(10 * time.Second)
		testutil.Must(t, c.waitLeader().Leave(t.Context(), "n3", false))
		c.waitMembers(n1, n2, n4)
		if err := c.waitLeader().Transfer(t.Context(), "n4"); err != nil && c.waitLeader().replica != n4 {
			t.Fatal(err)
		}
		n3.start()
		n3.waitRemoved()
		c.waitMembers(n1, n2, n4)
	})
}

// TestLeave_RequiresCommittedRemoval tests that a replica does not consider itself removed merely because it is
// isolated, or because the leader has appended a removal that is not committed.
func TestLeave_RequiresCommittedRemoval(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true, peerFaultsOnly: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		follower := except([]*simReplica{n1, n2, n3}, leader)[0]
		c.isolate(follower.id)
		time.Sleep(10 * time.Second)
		follower.wantNoFatal()
		c.net.HealAll()
		c.waitMembers(n1, n2, n3)

		// With the other follower isolated, the removal cannot commit.
		leader = c.waitLeader().replica
		followers := except([]*simReplica{n1, n2, n3}, leader)
		follower = followers[0]
		c.isolate(followers[1].id)
		leader.node().raft().RemoveServer(raft.ServerID(follower.id), 0, 0)
		to := peer.Target{ID: leader.id, Addr: leader.addr()}
		b, err := follower.node().port.Call(t.Context(), to, "/cluster/member", nil)
		if err == nil && strings.Contains(string(b), `"leading":true`) {
			t.Errorf("membership query: got %s, want no authoritative response", b)
		}
		time.Sleep(10 * time.Second)
		follower.wantNoFatal()
		c.stopAll() // before the network heals and the removal commits
	})
}

// TestLeave_RecordsRemoval tests that a removed replica records the cluster and the leader that removed it.
func TestLeave_RecordsRemoval(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		follower := except([]*simReplica{n1, n2, n3}, leader)[0]
		testutil.Must(t, leader.node().Leave(t.Context(), follower.id, false))
		follower.waitRemoved()
		wantContains(t, "removal file", follower.disk.file("removed"), leader.id, leader.node().Identity().ClusterID)
	})
}
