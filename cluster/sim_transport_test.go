package cluster

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// noSnapshots is for tests that want the whole log.
func noSnapshots(o *Options) { o.SnapshotThreshold, o.TrailingLogs = 1<<20, 2<<20 }

// A heartbeat of a newer term takes the main loop like every other request
// (hashicorp/raft #695). On raft's fast path it would change term and state beside the
// leader's loop, which would then store the next entry under a term that it does not
// lead: an entry that no later check can tell from the true leader's.
func TestSim_HeartbeatsTakeTheMainLoop(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, tune: noSnapshots})
		for range 5 {
			leader, other := c.mustLead(), c.followers()[0]
			term := leader.Term() + 7 // nobody will ever be elected for it
			var answer raft.AppendEntriesResponse
			err := other.resources.transport.AppendEntries(raft.ServerID(leader.NodeID()),
				leader.resources.transport.LocalAddr(), &raft.AppendEntriesRequest{
					RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(other.NodeID()),
						Addr: []byte(other.PeerAddr())},
					Term: term,
				}, &answer)
			if err != nil || answer.Term != term {
				t.Fatalf("heartbeat: %+v, %v", answer, err)
			}
			ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
			if _, err := leader.Propose(ctx, fsm.EncodeLivenessReport(registry.LivenessReport{At: now()})); err == nil {
				t.Error("an entry was committed by who leads no more")
			}
			cancel()
			c.settle()
			for _, r := range c.all() {
				if index := r.disk.holdsTerm(term); index != 0 {
					t.Errorf("%s has stored index %d under term %d, which nobody led", r.id, index, term)
				}
			}
		}
	})
}

// A follower whose main loop is held up answers no heartbeat: else its leader would
// count on it.
func TestSim_HeartbeatsWaitForTheMainLoop(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1})
		leader, follower := c.mustLead(), c.followers()[0]
		beat := func() (answer raft.AppendEntriesResponse, err error) {
			err = leader.resources.transport.AppendEntries(raft.ServerID(follower.NodeID()),
				follower.resources.transport.LocalAddr(), &raft.AppendEntriesRequest{
					RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(leader.NodeID()),
						Addr: []byte(leader.PeerAddr())},
					Term: leader.Term(),
				}, &answer)
			return answer, err
		}
		c.mark()
		if answer, err := beat(); err != nil || !answer.Success {
			t.Fatalf("heartbeat with nothing in its way: %+v, %v", answer, err)
		}
		release := follower.replica.disk.hang()
		c.mark() // an entry for it to hang on
		c.wait(100 * time.Millisecond)
		begin := time.Now()
		if answer, err := beat(); err == nil {
			t.Errorf("heartbeat answered after %v: %+v", time.Since(begin), answer)
		}
		release()
		c.settle()
	})
}

// A leader that was cut off, and learns of a newer term by the answers to what it had
// sent, ends its replication: later it stops in order (hashicorp/raft #612: with two
// requests under way the sender hangs for good, and where a follower only refuses one,
// it is never sent an entry again).
func TestSim_CutOffLeaderEndsItsReplication(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond, events: true})
		c.load.start()
		for range 12 {
			c.wait(500 * time.Millisecond)
			leader := c.mustLead()
			c.isolate(leader.NodeID())
			c.wait(1500 * time.Millisecond)
			if now := c.mustLead(); now == leader {
				t.Fatalf("%s still leads", leader.NodeID())
			}
			c.heal()
		}
		c.load.stop()
		c.settle()
		c.load.verify(c.mustLead())
	}) // the replicas stop here, each within its limits
}

// A snapshot that was sent long ago, over a connection that is given up by now, does
// not take a follower back to what it was then: raft itself would install it, and empty a
// log as raft-wal has it.
func TestSim_LateSnapshotDoesNotTakeTheStateBack(t *testing.T) {
	for _, store := range []string{LogStoreBolt, LogStoreWAL} {
		t.Run(store, func(t *testing.T) {
			simulated(t, func(t *testing.T) { lateSnapshot(t, store == LogStoreWAL) })
		})
	}
}

func lateSnapshot(t *testing.T, wal bool) {
	c := startSim(t, simOptions{seed: 1, wal: wal, tune: noSnapshots}) // a store that has two newer ones would drop it
	leader, follower := c.mustLead(), c.followers()[0]
	c.load.start()
	c.wait(time.Second)
	if err := leader.Snapshot(context.Background()); err != nil {
		t.Fatal(err)
	}
	snap := leader.replica.disk.newest()
	c.wait(time.Second)
	c.load.stop()
	c.settle()
	snapshotIndex := follower.snapshotIndex()
	was := follower.machine.Applied()
	if was <= snap.meta.Index {
		t.Fatalf("the snapshot is of index %d, the follower at %d", snap.meta.Index, was)
	}

	var answer raft.InstallSnapshotResponse
	err := leader.resources.transport.InstallSnapshot(raft.ServerID(follower.NodeID()),
		follower.resources.transport.LocalAddr(), &raft.InstallSnapshotRequest{
			RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(leader.NodeID()),
				Addr: []byte(leader.PeerAddr())},
			SnapshotVersion: snap.meta.Version, Term: leader.Term(),
			LastLogIndex: snap.meta.Index, LastLogTerm: snap.meta.Term,
			Configuration:      raft.EncodeConfiguration(snap.meta.Configuration),
			ConfigurationIndex: snap.meta.ConfigurationIndex,
			Size:               snap.meta.Size,
		}, &answer, bytes.NewReader(snap.data))
	if err != nil || !answer.Success {
		t.Errorf("the follower has what is in it, and says %+v, %v", answer, err)
	}
	if now := follower.machine.Applied(); now < was {
		t.Errorf("the follower went from index %d back to %d", was, now)
	}
	c.settle()
	c.load.verify(follower)
	c.load.start()
	c.wait(time.Second)
	c.load.stop()
	c.settle()
	c.load.verify(follower)
	if index := follower.snapshotIndex(); index != snapshotIndex {
		t.Errorf("the follower has installed the snapshot at index %d, want it only acknowledged", index)
	}
}

// A replica that was away is sent entries as soon as it is back, however long it was
// away: raft alone waits for up to ten seconds more.
func TestSim_BackAtOnce(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
		for _, away := range []time.Duration{time.Second, 12 * time.Second, 40 * time.Second} {
			leader, follower := c.mustLead(), c.followers()[0]
			follower.replica.crash()
			c.mark() // something to catch up with
			c.wait(away)
			begin := time.Now()
			follower.replica.start()
			back := follower.replica.now()
			await(t, "caught up", isTrue("still behind", func() bool {
				return back.machine.Applied() >= leader.machine.Applied()
			}))
			if took := time.Since(begin); took > 1500*time.Millisecond {
				t.Errorf("after %v away it took %v to catch up", away, took)
			}
			c.settle()
		}
	})
}

// A replica has missed more than its link can carry within the timeout of one message. It
// catches up with smaller messages; a single large one would fail again and again.
func TestSim_ThinLink(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, tune: noSnapshots})
		leader, away := c.mustLead(), c.followers()[0].replica
		away.crash()
		b := fsm.NewBatch(registry.SessionID{1})
		for number := range uint64(64) { // 28 MB
			for b.Reset(); b.Len() < 440<<10; {
				b.Ops(registry.Ops{Stream: registry.StreamRef{Location: "LocalCPUBackend"},
					Keys: make([]registry.Key, 4096), Evict: make(registry.Bitmap, 512)})
			}
			entry := b.Encode(number+1, now())
			a, err := leader.Propose(context.Background(), entry)
			if err != nil {
				t.Fatal(err)
			}
			c.h.ack(leader.NodeID(), entry, a)
		}
		c.net.Delay(leader.NodeID(), away.id, 50*time.Millisecond, 0) // and memnet.Window: 5 MB a second
		away.start()
		c.settle()
	})
}
