package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestClose_TransfersLeadership tests that a leader hands over when it closes, so that the followers need not wait for
// the election timeout of 500 ms.
func TestClose_TransfersLeadership(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		leader := c.waitLeader()
		mustPropose(t, leader, "cmd:1")
		begin := time.Now()
		mustClose(t, leader)
		next := c.waitLeader()
		if took := time.Since(begin); next == leader || took > 200*time.Millisecond {
			t.Errorf("got leader %s after %v, want a successor of %s within 200ms", next.id, took, leader.id)
		}
		mustPropose(t, next, "cmd:2")
	})
}

// TestTransfer_OnlyToVoters tests that leadership cannot be transferred to a non-voter.
func TestTransfer_OnlyToVoters(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		leader, target := c.waitLeader(), c.followers()[0]
		server := target.replica.voter()
		testutil.Must(t, leader.raft().DemoteVoter(server.ID, 0, time.Second).Error())
		wantError(t, "Transfer to a non-voter", leader.Transfer(t.Context(), target.id), ErrNotVoter)

		testutil.Must(t, leader.raft().AddVoter(server.ID, server.Address, 0, time.Second).Error())
		testutil.Must(t, leader.Transfer(t.Context(), target.id))
		waitUntil(t, "target leads", target.IsLeader)
		mustPropose(t, target, "cmd:1")
	})
}

// recordedPause is the Pause of a task whose long work ends at idleAt.
type recordedPause struct {
	idleAt, deadline       time.Time
	drained, held, resumed time.Time
}

func (p *recordedPause) Drain(ctx context.Context) {
	p.drained = time.Now()
	backoff.Sleep(ctx, min(time.Until(p.idleAt), time.Until(p.deadline)))
}

func (p *recordedPause) Hold(context.Context) OpenWork {
	if p.held = time.Now(); p.held.Before(p.idleAt) {
		return LongWork
	}
	return NoWork
}

func (p *recordedPause) Resume() { p.resumed = time.Now() }

// TestTransfer_PausesAllTasksAtOnce tests that a task with a hung command leaves the others their time, and that they
// hold back their work only at the end of it.
func TestTransfer_PausesAllTasksAtOnce(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		pauses := []*recordedPause{{idleAt: time.Now().Add(time.Hour)}, {}}
		c := startSim(t, simOptions{fakeFSM: true, tune: func(o *Options) {
			for _, p := range pauses {
				o.LeaderTasks = append(o.LeaderTasks, LeaderTask{
					Name:  "commands",
					Run:   func(ctx context.Context, _ uint64) error { <-ctx.Done(); return nil },
					Pause: func(deadline time.Time) Pause { p.deadline = deadline; return p },
				})
			}
		}})
		leader := c.waitLeader()
		began := time.Now()
		testutil.Must(t, leader.Transfer(t.Context(), ""))
		for _, p := range pauses {
			wantEqual(t, "time until Drain", p.drained.Sub(began), 0)
			wantEqual(t, "time until Hold", p.held.Sub(began), pauseTimeout)
			wantEqual(t, "is resumed", p.resumed.IsZero(), false)
		}
	})
}

// TestTransfer_RejectsUnreachableTarget tests that a transfer to an unreachable voter fails before Raft blocks
// proposals for it.
func TestTransfer_RejectsUnreachableTarget(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		leader := c.waitLeader()
		target := c.followers()[0]
		c.isolate(target.id)
		wantError(t, "Transfer", leader.Transfer(t.Context(), target.id), ErrUnreachable, target.id)
		mustPropose(t, leader, "cmd:1")
	})
}

// TestTransfer_ChoosesReachableVoter tests that a transfer without a target quickly picks a voter that responds, even
// if Raft would prefer an unreachable one.
func TestTransfer_ChoosesReachableVoter(t *testing.T) {
	for name, handOver := range map[string]func(*Node) error{
		"transfer": func(n *Node) error { return n.Transfer(context.Background(), "") },
		"stop":     func(n *Node) error { return n.Close(context.Background()) },
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{fakeFSM: true, replicas: 5})
				leader := c.waitLeader()
				mustPropose(t, leader, "cmd:1")
				time.Sleep(time.Second) // With equal logs, Raft prefers the first follower.
				c.isolate(c.followers()[0].id)
				start := time.Now()
				testutil.Must(t, handOver(leader.Node))
				next := c.waitLeaderAmong(except(c.replicas(), leader.replica)...)
				wantAtMost(t, "duration of the transfer", time.Since(start), 300*time.Millisecond)
				c.heal()
				mustPropose(t, next.node(), "cmd:2")
			})
		})
	}
}

// TestTransfer_FailsWithoutReachableVoter tests that the error names the voters that did not respond.
func TestTransfer_FailsWithoutReachableVoter(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true, replicas: 2})
		leader := c.waitLeader()
		other := c.followers()[0]
		mustClose(t, other)
		err := leader.Transfer(context.Background(), "")
		wantError(t, "transfer", err, ErrUnreachable, "no transfer target is reachable", other.id)
	})
}

// TestTransferError tests that the errors of a transfer map to the package's sentinel errors.
func TestTransferError(t *testing.T) {
	n := &Node{}
	for _, tt := range []struct{ err, want error }{
		{errors.New("leadership transfer timeout"), ErrConflict},
		{peer.Errorf(ErrUnreachable, "no transfer target is reachable"), ErrUnreachable},
		{raft.ErrLeadershipTransferInProgress, ErrBusy},
		{context.DeadlineExceeded, context.DeadlineExceeded},
		{ErrStopped, ErrStopped},
		{unknown(context.DeadlineExceeded), ErrUnknownOutcome},
	} {
		for _, to := range []string{"", "n2"} {
			err := n.transferError(tt.err, to)
			isFalseConflict := tt.want != ErrConflict && errors.Is(err, ErrConflict)
			if !errors.Is(err, tt.want) || isFalseConflict {
				t.Errorf("transferError(%v, %q): got %v, want %v", tt.err, to, err, tt.want)
			}
		}
	}
}

// TestTransfer_LosesNoProposals tests that proposals continue across leadership transfers, fail only with retryable
// errors, and are applied everywhere once acknowledged.
func TestTransfer_LosesNoProposals(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		c.waitLeader()
		stop := c.proposeEvery(time.Millisecond, func(err error) {
			if !errors.Is(err, ErrNotLeader) && !errors.Is(err, ErrUnknownOutcome) {
				t.Errorf("Propose: got %v, want success, ErrNotLeader or ErrUnknownOutcome", err)
			}
		})
		for range 5 {
			time.Sleep(200 * time.Millisecond)
			testutil.Must(t, c.waitLeader().Transfer(t.Context(), ""))
		}
		time.Sleep(200 * time.Millisecond)
		acked := stop()
		wantAtLeast(t, "acknowledged proposals", len(acked), 100)
		c.wantApplied(acked, c.replicas()...)
	})
}

// TestTransferWatchdog_ResetByEachTransfer tests that consecutive transfers do not add up to a stuck one.
func TestTransferWatchdog_ResetByEachTransfer(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		leader := c.waitLeader()
		leader.watchTransfer(raft.ErrLeadershipTransferInProgress)
		testutil.Must(t, leader.Transfer(t.Context(), ""))
		leader.transferRejected.Lock()
		defer leader.transferRejected.Unlock()
		if since := leader.transferRejected.since; !since.IsZero() {
			t.Errorf("watchdog start time: got %v, want zero", since)
		}
	})
}

// TestTransferWatchdog_StuckTransferIsFatal tests that a node stops if Raft rejects proposals for too long because a
// transfer never completes (hashicorp/raft#696).
func TestTransferWatchdog_StuckTransferIsFatal(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{})
		rejectProposalsFor := func(d time.Duration) {
			n.watchTransfer(raft.ErrLeadershipTransferInProgress)
			time.Sleep(d)
			n.watchTransfer(raft.ErrLeadershipTransferInProgress)
		}
		rejectProposalsFor(time.Second)
		n.watchTransfer(nil) // A successful proposal resets the watchdog.
		rejectProposalsFor(1500 * time.Millisecond)
		n.replica.wantNoFatal()
		rejectProposalsFor(time.Second)
		wantError(t, "fatal error", n.replica.waitFatal(time.Second), ErrTransferStuck)
	})
}

// TestTransfer_SingleNode tests that a transfer to the leader itself succeeds, and that any other needs a second voter.
func TestTransfer_SingleNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{})
		for target, want := range map[string]error{n.id: nil, "": ErrNotVoter, "n9": ErrNotVoter} {
			wantError(t, fmt.Sprintf("Transfer(%q)", target), n.Transfer(t.Context(), target), want)
		}
	})
}

// TestSim_RolloutNeedsOneElection tests that a rolling restart changes the leader only once, because the leader hands
// over to a replica that has already restarted.
//
//test:tier gate
func TestSim_RolloutNeedsOneElection(t *testing.T) {
	for first := range 2 {
		t.Run(fmt.Sprint("follower ", first, " first"), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages})
				c.waitConverged()
				leader, followers := c.waitLeader(), c.followers()
				term := leader.raft().CurrentTerm()
				for _, node := range []*simNode{followers[first], leader, followers[1-first]} {
					time.Sleep(5 * time.Second)
					node.replica.stop()
					node.replica.start()
					c.waitConverged()
				}
				if elections := c.waitLeader().raft().CurrentTerm() - term; elections != 1 {
					t.Errorf("got %d elections, want 1", elections)
				}
			})
		})
	}
}
