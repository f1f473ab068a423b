package cluster

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestLeaderTasks_RunOncePerTerm tests that leader tasks start after the first entry of their term is applied, and stop
// when the node loses leadership or closes.
func TestLeaderTasks_RunOncePerTerm(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		running := map[string]*atomic.Int32{"n1": {}, "n2": {}, "n3": {}} // node ID -> number of tasks
		var mu sync.Mutex
		var startTerms []uint64
		for _, r := range c.addVoters(3) {
			task := func(ctx context.Context, term uint64) error {
				if view, _ := r.node().view.get(); !view.leading || view.term != term {
					t.Errorf("%s: got %+v at the start of a task, want the leader of term %d", r.id, view, term)
				}
				wantEqual(t, "term of the last applied entry", r.node().fake.lastTerm(), term)
				wantAtMost(t, "running tasks", running[r.id].Add(1), 2)
				defer running[r.id].Add(-1)
				mu.Lock()
				startTerms = append(startTerms, term)
				mu.Unlock()
				<-ctx.Done()
				time.Sleep(300 * time.Millisecond) // The task is slow to stop.
				return ctx.Err()
			}
			r.tune = func(o *Options) { o.LeaderTasks = []LeaderTask{{Name: "a", Run: task}, {Name: "b", Run: task}} }
		}
		c.startAll()
		for round := range 6 {
			leader := c.waitLeader()
			waitUntil(t, "both tasks run", func() bool { return running[leader.id].Load() == 2 })
			if round%2 == 0 {
				testutil.Must(t, leader.Transfer(t.Context(), ""))
			} else {
				c.isolate(leader.id)
				waitUntil(t, "the leader steps down", func() bool { return !leader.IsLeader() })
				waitUntil(t, "its tasks stop", func() bool { return running[leader.id].Load() == 0 })
				c.heal()
			}
			time.Sleep(3 * time.Second)
		}
		mustPropose(t, c.waitLeader(), "cmd:1")
		for _, n := range c.nodes() {
			mustClose(t, n)
			wantEqual(t, "tasks running after Close", running[n.id].Load(), 0)
		}
		if !slices.IsSorted(startTerms) || len(startTerms) < 2*7 {
			t.Errorf("got tasks in the terms %v, want two in each of at least 7 ascending terms", startTerms)
		}
	})
}

// TestLeaderTasks_NextTermWaitsForPrevious tests that a re-elected leader starts its tasks only after those of its
// previous term have stopped. Close also waits for them.
func TestLeaderTasks_NextTermWaitsForPrevious(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const stopTime = 2 * time.Second
		running := map[string]*atomic.Int32{"n1": {}, "n2": {}, "n3": {}}
		starts := map[string]*atomic.Int32{"n1": {}, "n2": {}, "n3": {}}
		c := startSim(t, simOptions{fakeFSM: true, tune: func(o *Options) {
			o.LeaderTasks = []LeaderTask{{Name: "slow to stop", Run: func(ctx context.Context, _ uint64) error {
				wantEqual(t, "running tasks", running[o.NodeID].Add(1), 1)
				defer running[o.NodeID].Add(-1)
				starts[o.NodeID].Add(1)
				<-ctx.Done()
				time.Sleep(stopTime)
				return nil
			}}}
		}})
		a, b := c.waitLeader(), c.followers()[0]
		waitUntil(t, "the task runs", func() bool { return running[a.id].Load() == 1 })

		start := time.Now()
		testutil.Must(t, a.Transfer(t.Context(), b.id))
		waitUntil(t, "b leads", b.IsLeader)
		testutil.Must(t, b.Transfer(t.Context(), a.id))
		waitUntil(t, "a is re-elected", func() bool { return a.raft().State() == raft.Leader })
		wantAtMost(t, "time until the re-election", time.Since(start), stopTime/2)
		waitUntil(t, "the task restarts", func() bool { return starts[a.id].Load() == 2 })
		wantAtLeast(t, "time until the task restarted", time.Since(start), stopTime)

		mustClose(t, a)
		wantEqual(t, "tasks running after Close", running[a.id].Load(), 0)
	})
}

// TestLeaderTasks_RestartAfterFailure tests that a node gives up leadership when a task fails, and restarts all tasks
// when it leads again. A task that returns nil has no such effect.
func TestLeaderTasks_RestartAfterFailure(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var failingRuns, otherRuns atomic.Int32
		c := startSim(t, simOptions{fakeFSM: true, replicas: 1, tune: func(o *Options) {
			o.LeaderTasks = []LeaderTask{
				{Name: "fails twice", Run: func(ctx context.Context, _ uint64) error {
					if failingRuns.Add(1) <= 2 {
						return errors.New("task failed")
					}
					<-ctx.Done()
					return nil
				}},
				{Name: "returns nil", Run: func(context.Context, uint64) error { otherRuns.Add(1); return nil }},
			}
		}})
		waitUntil(t, "the third run", func() bool { return failingRuns.Load() == 3 && c.leader() != nil })
		mustPropose(t, c.leader(), "cmd:1")
		wantEqual(t, "runs of the other task", otherRuns.Load(), 3)
	})
}

// TestLeader_StepsDownBeforeTasksStop tests that a deposed leader stops acting as the leader immediately, even while
// its tasks are still stopping.
func TestLeader_StepsDownBeforeTasksStop(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true, tune: func(o *Options) {
			o.LeaderTasks = []LeaderTask{{Name: "slow to stop", Run: func(ctx context.Context, _ uint64) error {
				<-ctx.Done()
				time.Sleep(8 * time.Second)
				return nil
			}}}
		}})
		old := c.waitLeader()
		mustPropose(t, old, "cmd:1")
		c.isolate(old.id)
		waitUntil(t, "deposed", func() bool { return old.raft().State() != raft.Leader })
		time.Sleep(5 * time.Second)
		wantAtLeast(t, "staleness", mustRead(t, old, Read{}).Staleness, 5*time.Second)
		wantError(t, "Ready", old.Ready(), ErrNoLeader)
		_, err := old.serveReport(t.Context(), Identity{NodeID: "n9"}, report{})
		wantError(t, "a follower's report", err, ErrNoLeader)
		start := time.Now()
		wantError(t, "Leave", old.Leave(t.Context(), "n9", false), ErrNoLeader)
		wantAtMost(t, "duration of Leave", time.Since(start), time.Second)
	})
}
