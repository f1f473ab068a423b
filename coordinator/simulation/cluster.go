package simulation

import (
	"bytes"
	"fmt"
	"io"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// cluster stands in for the replicas. It has one log and the leader's state machine, and no consensus: a leader change
// is a pause, after which some of the uncommitted entries have survived.
type cluster struct {
	w      *world
	random random
	*clocks

	state     *fsm.FSM
	directory *directory.Directory
	index     uint64
	// uncommitted holds the proposals in log order.
	uncommitted  []*proposal
	lastCommitAt time.Duration
	// commitDelay is added to every commit, as by a slow disk.
	commitDelay time.Duration

	term           uint64
	leader         *leader // nil during an election
	lastElectionAt time.Duration
	// evicted is true once any leader has started an eviction.
	evicted bool
}

// proposal is an entry on its way into the log.
type proposal struct {
	// entry is called when the entry is appended, because the content can depend on the state and the time.
	entry   func() []byte
	encoded []byte // nil while the proposal waits for a leader
	// durable is true for the requests of clients and servers, which a replica proposes again after a leader change.
	durable bool
	applied func(result any) // may be nil
}

func newCluster(w *world) *cluster {
	c := &cluster{w: w, random: w.random("cluster"), clocks: &clocks{w: w}}
	c.state, c.directory = newStateMachine()
	c.apply(fsm.EncodeRaiseLevel(registry.NewestLevel))
	return c
}

func newStateMachine() (*fsm.FSM, *directory.Directory) {
	d := &directory.Directory{}
	state := fsm.New(fsm.Options{
		Planes: []fsm.Plane{mpfsm.Plane{Directory: d}}, Registry: registry.Options{Shards: 1},
	})
	d.Level = func() int { return state.Registry().Level() }
	return state, d
}

// stamp returns the cluster time of a replica in the form of the log.
func (c *cluster) stamp(replica int) registry.Micros {
	return registry.Micros(c.clusterTime(replica).UnixMicro())
}

func (c *cluster) apply(entry []byte) any {
	if err := c.state.Check(entry); err != nil {
		// Tests of old data fill the state below the base level, where it rejects what old releases did not write.
		if c.state.Registry().Level() >= registry.BaseLevel {
			c.w.violate("valid entries", "%v", err)
		}
		return err
	}
	c.index++
	return c.state.Apply(&raft.Log{Index: c.index, Term: max(c.term, 1), Type: raft.LogCommand, Data: entry})
}

// submit commits an entry for a client or a server, through as many leaders as it takes.
func (c *cluster) submit(entry func() []byte, applied func(result any)) {
	c.enqueue(&proposal{entry: entry, durable: true, applied: applied})
}

// propose commits an entry of the current leader. If the leader changes first, applied is not called.
func (c *cluster) propose(entry []byte, applied func(result any)) {
	c.enqueue(&proposal{entry: func() []byte { return entry }, applied: applied})
}

func (c *cluster) enqueue(p *proposal) {
	c.uncommitted = append(c.uncommitted, p)
	if c.leader != nil {
		c.scheduleCommit(p)
	}
}

func (c *cluster) scheduleCommit(p *proposal) {
	if p.encoded == nil {
		p.encoded = p.entry()
	}
	latency := c.commitDelay + c.random.between(time.Millisecond, 10*time.Millisecond)
	c.lastCommitAt = max(c.lastCommitAt, c.w.now+latency)
	leader := c.leader
	c.w.after(c.lastCommitAt-c.w.now, func() {
		if c.leader != leader {
			return
		}
		c.uncommitted = c.uncommitted[1:]
		result := c.apply(p.encoded)
		if p.applied != nil {
			p.applied(result)
		}
		c.w.afterCommit()
	})
}

// depose ends the current term and discards its planners. A random prefix of the uncommitted entries survives. Their
// proposers do not learn that, so a durable one is applied twice.
func (c *cluster) depose() {
	c.w.tracef("term %d ends with %d uncommitted entries", c.term, len(c.uncommitted))
	c.leader.stop()
	c.leader = nil
	c.lastElectionAt = c.w.now
	survivors := c.random.IntN(len(c.uncommitted) + 1)
	var retried []*proposal
	for i, p := range c.uncommitted {
		if i < survivors {
			c.apply(p.encoded)
		}
		if p.durable {
			retried = append(retried, p)
		}
	}
	c.uncommitted = retried
	c.lastCommitAt = 0
	c.w.afterCommit()
}

// elect begins a term.
func (c *cluster) elect(replica int) {
	c.term++
	c.lastElectionAt = c.w.now
	c.w.tracef("term %d begins on replica %d, whose clock is off by %v", c.term, replica, c.wallOffsets[replica])
	c.apply(fsm.EncodeTermBegin(registry.TermBegin{Term: c.term, Node: fmt.Sprint("n", replica), At: c.stamp(replica)}))
	c.leader = newLeader(c, replica)
	for _, p := range c.uncommitted {
		c.scheduleCommit(p)
	}
	c.leader.start()
}

// restoreFromSnapshot replaces the state machine, so that the next leader has only what a snapshot holds.
func (c *cluster) restoreFromSnapshot() {
	var sink snapshotSink
	snapshot, err := c.state.Snapshot()
	if err == nil {
		err = snapshot.Persist(&sink)
		snapshot.Release()
	}
	state, d := newStateMachine()
	if err == nil {
		err = state.Restore(io.NopCloser(&sink))
	}
	if err != nil {
		c.w.violate("snapshots restore", "%v", err)
		return
	}
	_, want := c.state.Digest()
	if _, got := state.Digest(); got != want {
		c.w.violate("snapshots restore", "the restored state has digest %v, want %v", got, want)
	}
	c.state = state
	c.directory = d
	c.w.tracef("the next leader starts from a snapshot")
	c.w.count("leaders that started from a snapshot")
}

// snapshotSink is a raft.SnapshotSink in memory.
type snapshotSink struct{ bytes.Buffer }

func (*snapshotSink) ID() string    { return "simulation" }
func (*snapshotSink) Cancel() error { return nil }
func (*snapshotSink) Close() error  { return nil }
