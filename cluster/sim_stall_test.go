package cluster

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/replication/statecheck"
	"github.com/kvctrl/kvctrl/registry"
)

// commitLargeBatch commits an entry of several packets in the background, and returns the channel of the result.
func commitLargeBatch(t *testing.T, node *simNode, session byte) <-chan error {
	b := fsm.NewBatch(registry.SessionID{session})
	for i := range 100 {
		ref := registry.WorkerRef{Instance: fmt.Sprintf("%040d", i)}
		b.Register(registry.Registration{WorkerRef: ref, At: now()})
	}
	entry, done := b.Encode(1, now()), make(chan error, 1)
	go func() {
		_, err := Commit(t.Context(), func(ctx context.Context) (Applied, error) { return node.Submit(ctx, entry) })
		done <- err
	}()
	return done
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

		limitWrites(1450)
		forwarded := commitLargeBatch(t, stuck, 1)
		for number := range uint64(13) { // Small entries of the same replica do not hide the large one.
			_, err := stuck.Submit(testContext(t), registerBatch(2, number+1, 0))
			must(t, err)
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
		must(t, <-forwarded)
		must(t, <-proposed)
		c.waitConverged()
		time.Sleep(3 * time.Second)
		wantStates("after the repair", nil, nil)
		for id, h := range other.Health() {
			wantEqual(t, "wait of "+id, h.CommitWait, 0)
		}
	})
}

// TestSim_StatusAfterLeave tests that a follower's status follows a change of the members at once.
func TestSim_StatusAfterLeave(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: time.Millisecond})
		c.waitConverged()
		leader, remaining, removed := c.waitLeader(), c.followers()[0], c.followers()[1]
		c.replica(removed.NodeID()).stop()
		time.Sleep(3 * reportInterval)
		must(t, leader.Leave(testContext(t), removed.NodeID(), false))
		nodes := remaining.Status().Nodes
		wantEqual(t, "members", len(nodes), 2)
		for _, node := range nodes {
			wantEqual(t, node.NodeID+" has the leader's report", node.AppliedIndex != nil, true)
		}
	})
}
