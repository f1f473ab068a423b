//test:tier gate
package cluster

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// onePacket is the largest write that gets through a link that drops large packets.
const onePacket = 1450

// submitLargeBatch commits an entry of several packets.
func submitLargeBatch(ctx context.Context, node *simNode, session byte, number uint64) error {
	b := fsm.NewBatch(registry.SessionID{session})
	for i := range 100 {
		ref := registry.WorkerRef{Instance: fmt.Sprintf("%040d", i)}
		b.Register(registry.Registration{WorkerRef: ref, At: now()})
	}
	entry := b.Encode(number, now())
	_, err := Commit(ctx, func(ctx context.Context) (Applied, error) { return node.Submit(ctx, entry) })
	return err
}

// commitLargeBatch calls submitLargeBatch in the background, and returns the channel of the result.
func commitLargeBatch(t *testing.T, node *simNode, session byte) <-chan error {
	done := make(chan error, 1)
	go func() { done <- submitLargeBatch(t.Context(), node, session, 1) }()
	return done
}

// commitLargeBatches commits one batch after another, as a replica with busy workers does, until ctx ends.
func commitLargeBatches(ctx context.Context, node *simNode, session byte) {
	for number := uint64(1); ctx.Err() == nil; number++ {
		_ = submitLargeBatch(ctx, node, session, number) // It fails only when ctx ends.
	}
}

// TestSim_LargePacketsAreLost tests that a replica that cannot commit informs all others, and that it fails its
// probes only while the leader can serve its clients.
func TestSim_LargePacketsAreLost(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: fewIdleMessages})
		c.waitConverged()
		leader, stuck, other := c.waitLeader(), c.followers()[0], c.followers()[1]
		limitWrites := func(size int) {
			for _, from := range c.idsExcept() {
				for _, to := range c.idsExcept(from) {
					c.net.LimitWrites(from, to, size)
				}
			}
		}
		// wantStates checks that all replicas know that stalled cannot commit, and that only shedding sends its clients
		// away. Either may be nil.
		wantStates := func(when string, stalled, shedding *simNode) {
			t.Helper()
			for _, node := range c.nodes() {
				what := when + ", " + node.NodeID()
				wantEqual(t, what+" is not serving", node.Lagging() != nil, node == shedding)
				wantEqual(t, what+" is not ready", node.Ready() != nil, node == shedding)
				if stalled != nil {
					wantAtLeast(t, what+": wait", node.Health()[stalled.NodeID()].CommitWait, statecheck.MaxCommitWait)
				}
			}
		}

		limitWrites(onePacket)
		forwarded := commitLargeBatch(t, stuck, 1)
		for number := range uint64(13) { // Small entries of the same replica do not hide the large one.
			_, err := stuck.Submit(testContext(t), registerBatch(2, number+1, 0))
			testutil.Must(t, err)
			time.Sleep(time.Second)
		}
		wantStates("with a stuck follower", stuck, stuck)
		wantEqual(t, "wait of the other follower", leader.Health()[other.NodeID()].CommitWait, 0)

		proposed := commitLargeBatch(t, leader, 3)
		time.Sleep(13 * time.Second)
		for range 20 {
			wantStates("with a stuck leader", leader, nil)
			time.Sleep(time.Second)
		}

		limitWrites(0)
		testutil.Must(t, <-forwarded)
		testutil.Must(t, <-proposed)
		c.waitConverged()
		time.Sleep(3 * time.Second)
		wantStates("after the repair", nil, nil)
		for id, h := range other.Health() {
			wantEqual(t, "wait of "+id, h.CommitWait, 0)
		}
	})
}

// TestSim_SlowDisksEverywhere tests that no replica sends its clients away while the others are just as slow, and that
// one whose writes do not arrive at all still does.
func TestSim_SlowDisksEverywhere(t *testing.T) {
	for _, tt := range []struct {
		name            string
		leader, others  time.Duration
		oneLosesPackets bool
	}{
		{name: "fsync of 1.2s", leader: 2400 * time.Millisecond, others: 2400 * time.Millisecond},
		{name: "fsync of 2s", leader: 4 * time.Second, others: 4 * time.Second},
		{name: "only the followers", others: 4 * time.Second},
		// The leader's own writes take several seconds. From MaxCommitWait on, it would count as stalled too.
		{name: "one also loses packets", leader: 500 * time.Millisecond, others: 500 * time.Millisecond,
			oneLosesPackets: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, latency: time.Millisecond, tune: func(o *Options) {
					noSnapshots(o)
					fewIdleMessages(o)
					o.TimingFactor = 20 // Otherwise such disks also cause elections.
				}})
				c.waitConverged()
				leader, followers := c.waitLeader(), c.followers()
				leader.replica.disk.stallFor(tt.leader)
				for _, node := range followers {
					node.replica.disk.stallFor(tt.others)
				}
				var stuck *simNode
				if tt.oneLosesPackets {
					stuck = followers[0]
					c.net.LimitWrites(stuck.NodeID(), leader.NodeID(), onePacket)
				}
				ctx, cancel := context.WithCancel(t.Context())
				var writers sync.WaitGroup
				for i, node := range c.nodes() {
					writers.Go(func() { commitLargeBatches(ctx, node, byte(i+1)) })
				}
				writers.Go(func() {
					defer leader.flood()()
					<-ctx.Done()
				})

				for range 120 {
					time.Sleep(500 * time.Millisecond)
					for _, node := range c.nodes() {
						if err := node.Lagging(); err != nil && node != stuck {
							t.Errorf("%s sends its clients away: %v", node.NodeID(), err)
						}
					}
				}
				if stuck != nil {
					wantEqual(t, "the stuck follower sends its clients away", stuck.cannotCommit() != nil, true)
				}
				cancel()
				for _, r := range c.replicas() {
					r.disk.stallFor(0)
				}
				writers.Wait()
			})
		})
	}
}

// TestSim_StatusAfterLeave tests that a follower's status follows a change of the members at once.
func TestSim_StatusAfterLeave(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
		c.waitConverged()
		leader, remaining, removed := c.waitLeader(), c.followers()[0], c.followers()[1]
		c.replica(removed.NodeID()).stop()
		time.Sleep(3 * reportInterval)
		testutil.Must(t, leader.Leave(testContext(t), removed.NodeID(), false))
		nodes := remaining.Status().Nodes
		wantEqual(t, "members", len(nodes), 2)
		for _, node := range nodes {
			wantEqual(t, node.NodeID+" has the leader's report", node.AppliedIndex != nil, true)
		}
	})
}
