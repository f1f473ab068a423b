package cluster

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// TestReadIndex_FollowerBatchesReads tests that concurrent linearizable reads on a follower share requests to the
// leader, and the leader's no-op entries.
func TestReadIndex_FollowerBatchesReads(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 6, latency: time.Millisecond})
		leader, follower := c.waitLeader(), c.followers()[0]
		waitFor(t, "ready", follower.Ready)
		requests, applied := leader.Counters().PeerRequests, leader.Counters().Applied
		begin := time.Now()
		var wg sync.WaitGroup
		for range 200 {
			wg.Go(func() {
				f, err := follower.Read(context.Background(), Read{Consistency: Linearizable})
				if err != nil || f.Staleness != 0 {
					t.Errorf("got %+v, %v, want staleness 0", f, err)
				}
			})
		}
		wg.Wait()
		reports := 2 * uint64(1+time.Since(begin)/reportRetryInterval) // Both followers also report periodically.
		wantAtMost(t, "requests to the leader", leader.Counters().PeerRequests-requests, 3+reports)
		wantAtMost(t, "no-op entries", leader.Counters().Applied-applied, 3)
	})
}

// TestReadIndex_LeaderIsolated tests that a follower's linearizable read completes under the next leader, while the
// isolated leader serves only stale reads.
func TestReadIndex_LeaderIsolated(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 7, latency: time.Millisecond})
		leader, follower := c.waitLeader(), c.followers()[0]
		waitFor(t, "ready", follower.Ready)
		c.isolate(leader.NodeID())
		begin := time.Now()
		mustRead(t, follower, Read{Consistency: Linearizable})
		wantAtMost(t, "duration of the follower's read", time.Since(begin), 3*time.Second)

		_, err := leader.Read(t.Context(), Read{Consistency: Linearizable})
		wantError(t, "linearizable read on the old leader", err, ErrNoLeader)
		wantAtLeast(t, "staleness of the old leader", mustRead(t, leader, Read{}).Staleness, time.Since(begin))
		bounded := Read{Consistency: Bounded, MaxStaleness: 500 * time.Millisecond}
		_, err = leader.Read(timeoutContext(t, time.Second), bounded)
		wantErrors(t, "bounded read on the old leader", err, ErrStale, context.DeadlineExceeded)

		c.heal()
		c.waitConverged()
		mustRead(t, leader, bounded)
	})
}

// TestReport_OnlyLeaderResponds tests that a follower rejects another follower's progress report, since only the leader
// knows the commit index.
func TestReport_OnlyLeaderResponds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 8})
		leader, follower, sender := c.waitLeader(), c.followers()[0], c.followers()[1]
		reportTo := func(n *simNode) error {
			to := peer.Target{ID: n.id, Addr: n.PeerAddr()}
			_, err := sender.port.Call(t.Context(), to, pathReport, []byte(`{"applied":7}`))
			return err
		}
		time.Sleep(time.Second)
		wantError(t, "report to the leader", reportTo(leader), nil)
		err := reportTo(follower)
		wantError(t, "report to a follower", err, ErrNotLeader)
		if e, ok := errors.AsType[*PeerError](err); !ok || e.Status != http.StatusMisdirectedRequest {
			t.Errorf("report to a follower: got %v, want status 421", err)
		}
	})
}

// slowWaitFSM delays the return of WaitApplied.
type slowWaitFSM struct {
	StateMachine
	delay time.Duration
}

func (s slowWaitFSM) WaitApplied(ctx context.Context, index uint64) error {
	err := s.StateMachine.WaitApplied(ctx, index)
	time.Sleep(s.delay)
	return err
}

// TestRead_BoundIsCheckedAfterMinIndex tests that a read with both MinIndex and MaxStaleness fails if the state became
// too stale while it waited for the index.
func TestRead_BoundIsCheckedAfterMinIndex(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const bound, delay = 600 * time.Millisecond, 5 * time.Second
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: func(o *Options) {
			o.FSM = slowWaitFSM{o.FSM, delay}
		}})
		waitUntil(t, "the leader is ready", func() bool {
			return c.leader() != nil && c.leader().Ready() == nil
		})
		follower := c.followers()[0]
		waitFor(t, "the follower is ready", follower.Ready)
		index := follower.state.Applied() + 1
		go func() { // While the read waits, commit the index and then isolate the follower.
			time.Sleep(time.Second)
			c.commitNoop()
			time.Sleep(time.Second)
			c.isolate(follower.NodeID())
		}()
		read := Read{Consistency: Bounded, MaxStaleness: bound, MinIndex: index}
		_, err := follower.Read(timeoutContext(t, 7*time.Second), read)
		wantError(t, "Read", err, ErrStale)
	})
}
