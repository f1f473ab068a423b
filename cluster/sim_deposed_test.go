package cluster

import (
	"context"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// A leader that died with an entry nobody else had must not apply it when it is back. raft's
// next leader can tell it to: its first request may be made while its own first entry is
// still being written, and say of that index, when it is sent, that it is committed.
func TestSim_DeposedLeaderDropsItsEntries(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, tune: noSnapshots})
		for _, r := range c.all() {
			r.disk.slow(0)
		}
		c.settle()
		old := c.mustLead()
		c.isolate(old.NodeID())
		b := fsm.NewBatch(registry.SessionID{1})
		b.Register(registry.Registration{WorkerRef: registry.WorkerRef{Instance: "lost"}, IP: "10.0.0.1",
			Port: 9000, At: now()})
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Millisecond)
		defer cancel()
		if a, err := old.Propose(ctx, b.Encode(1, now())); err == nil {
			t.Fatalf("committed at index %d by a leader that is alone", a.Index)
		}
		old.replica.crash()
		c.net.HealAll()

		// The next leader's first entry takes 12 ms to write. raft's second request to the dead
		// one is begun 5 to 10 ms after the first (CommitTimeout), and has its commit index
		// 10 ms later, after the pause for a failure.
		for _, l := range c.up() {
			l.raft().RegisterObserver(raft.NewObserver(nil, false, func(o *raft.Observation) bool {
				if o.Data == raft.Leader {
					time.AfterFunc(12*time.Millisecond, l.replica.disk.hang())
				}
				return false
			}))
		}
		c.mark()
		old.replica.start()
		c.settle() // compares the digests
	})
}
