package cluster

import (
	"context"
	"errors"
	"io"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// firstAnswer asks a replica that has just started every millisecond, as clients do, until
// it answers.
func (c *simCluster) firstAnswer(l *simLife) (f Freshness, after time.Duration) {
	c.t.Helper()
	for begin := time.Now(); ; {
		f, err := l.Read(context.Background(), Read{})
		after := time.Since(begin)
		switch {
		case err == nil:
			return f, after
		case !errors.Is(err, ErrStarting):
			c.t.Fatalf("%s, %v after its start: %v", l.NodeID(), after, err)
		case after > 10*time.Second:
			c.t.Fatalf("%s does not answer: %v\n%s", l.NodeID(), err, c.state())
		}
		<-time.After(time.Millisecond)
	}
}

// Replicas are killed and started again one after the other, under load. Each one's first
// answer includes everything that was acknowledged before its start.
func TestSim_RestartedReplicaAnswersFromTheWholeState(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
		c.mark()
		c.load.start()
		for range 3 {
			for _, r := range c.all() {
				c.wait(2 * time.Second)
				r.crash()
				c.wait(c.upTo(time.Second))
				acked := c.h.ackedIndex()
				r.start()
				f, after := c.firstAnswer(r.now())
				t.Logf("%s answers after %v", r.id, after)
				if f.Index < acked {
					t.Errorf("%s answers from index %d, and index %d was acknowledged before it started", r.id,
						f.Index, acked)
				}
				if after > time.Second {
					t.Errorf("%s answers only %v after its start, and there was a leader", r.id, after)
				}
			}
		}
	})
}

// All replicas are killed, and only one returns. It soon answers from everything that it
// ever answered from, without a leader, also after a second restart.
func TestSim_LoneReplicaAnswersWhatItKnew(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 2, delay: time.Millisecond})
		c.mark()
		c.load.start()
		c.wait(5 * time.Second)
		alone := c.followers()[0].replica
		knew, err := alone.now().Read(context.Background(), Read{})
		if err != nil {
			t.Fatal(err)
		}
		c.load.stop()
		for _, r := range c.all() {
			r.crash()
		}
		for range 2 {
			alone.start()
			f, after := c.firstAnswer(alone.now())
			if f.Index < knew.Index {
				t.Errorf("it answers from index %d, and has answered from index %d before", f.Index, knew.Index)
			}
			if limit := alone.now().leaderlessLimit() + 100*time.Millisecond; after > limit {
				t.Errorf("it answers after %v, want %v", after, limit)
			}
			alone.crash()
		}
		for _, r := range c.all() {
			r.start()
		}
		c.settle()
	})
}

// A leader whose disk hangs does not notice that the others have replaced it. A replica that starts
// and reaches nobody else does not take its word for what is committed.
func TestSim_DeposedLeaderDoesNotMakeWhole(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 5, replicas: 5, delay: time.Millisecond, tune: noSnapshots})
		c.mark()
		c.settle()
		old, restarted := c.mustLead(), c.followers()[0].replica
		restarted.crash()
		release := old.replica.disk.hang()
		go func() { _, _ = old.Propose(context.Background(), old.termBegin(old.Term())) }() // ends with the node
		c.wait(10 * time.Millisecond)
		both := []string{old.NodeID(), restarted.id}
		c.net.Partition(both, c.others(both...))
		newer := c.mark().Index // by another leader

		restarted.start()
		l := restarted.now()
		c.wait(l.leaderlessLimit() - 100*time.Millisecond)
		if f, err := l.Read(context.Background(), Read{}); !errors.Is(err, ErrStarting) ||
			l.Status().Leader.NodeID != old.NodeID() {
			t.Errorf("it follows %q, and answers from index %d (%v): index %d was committed before it started",
				l.Status().Leader.NodeID, f.Index, err, newer)
		}
		c.net.HealAll()
		if f, _ := c.firstAnswer(l); f.Index < newer {
			t.Errorf("it answers from index %d, and index %d was committed before it started", f.Index, newer)
		}
		release()
		c.settle()
	})
}

// Before a node is started, every call says that it is starting, and callers that wait for
// a leader go on waiting.
func TestNode_NotStarted(t *testing.T) {
	n := New()
	ctx := context.Background()
	_, submitted := n.Submit(ctx, []byte("entry"))
	_, proposed := n.Propose(ctx, []byte("entry"))
	_, asked := n.AskLeader(ctx, "/ingest/heard", nil)
	_, joined := n.Join(ctx, JoinRequest{})
	_, read := n.Read(ctx, Read{})
	body := &closedBody{Reader: strings.NewReader("x")}
	_, sent := n.LeaderTransport().RoundTrip(&http.Request{Body: body})
	for what, err := range map[string]error{"submit": submitted, "propose": proposed, "ask": asked, "join": joined,
		"read": read, "send": sent, "ready": n.Ready(),
		"leave": n.Leave(ctx, "n", false), "transfer": n.Transfer(ctx, ""), "snapshot": n.Snapshot(ctx)} {
		if !errors.Is(err, ErrStarting) || !errors.Is(err, ErrNoLeader) {
			t.Errorf("%s: %v", what, err)
		}
	}
	if !body.closed {
		t.Error("the body of a request that was not sent stays open")
	}
	_, known := n.Leader()
	if known || n.IsLeader() || n.NodeID() != "" || n.PeerAddr() != "" || n.Term() != 0 ||
		n.Identity() != (Identity{}) || !reflect.DeepEqual(n.Status(), Status{Role: "follower"}) ||
		!reflect.DeepEqual(n.Counters(), Counters{}) {
		t.Error("a node that was not started knows something")
	}
	if err := n.Close(ctx); err != nil {
		t.Errorf("close: %v", err)
	}
}

type closedBody struct {
	io.Reader
	closed bool
}

func (c *closedBody) Close() error { c.closed = true; return nil }

// Every replica shows the members as the leader sees them: one that is down is down for all,
// also after the leader has changed, and nobody lags while nothing goes wrong.
func TestSim_StatusIsTheLeadersView(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 3, replicas: 5, delay: time.Millisecond})
		c.mark()
		c.load.start()
		want := func(down ...string) {
			t.Helper()
			c.wait(5 * time.Second)
			leader := c.mustLead()
			for _, l := range c.up() {
				s := l.Status()
				if len(s.Nodes) != 5 {
					t.Fatalf("%s shows %d replicas", l.NodeID(), len(s.Nodes))
				}
				for _, n := range s.Nodes {
					alive := !slices.Contains(down, n.NodeID)
					if n.Reachable == nil || *n.Reachable != alive ||
						!alive && (n.LastContactMS == nil || *n.LastContactMS < 3000 || *n.LastContactMS > 60000) {
						t.Errorf("%s, led by %s, shows %s as reachable %v, last contact %v ms", l.NodeID(),
							leader.NodeID(), n.NodeID, show(n.Reachable), show(n.LastContactMS))
					}
					if alive && (n.Lag == nil || *n.Lag > 0) || !alive && n.Lag != nil {
						t.Errorf("%s, led by %s, shows a lag of %v for %s", l.NodeID(), leader.NodeID(),
							show(n.Lag), n.NodeID)
					}
				}
			}
		}
		want()
		down := c.followers()[0].replica
		down.crash()
		want(down.id)
		old := c.mustLead().replica
		old.crash()
		want(down.id, old.id)
		down.start()
		want(old.id)
	})
}

func show[T any](v *T) any {
	if v == nil {
		return "unknown"
	}
	return *v
}

// What is committed is not known, because the record is missing, as after an upgrade, or
// names an entry that the log does not have: nothing of the log is applied and no read is
// answered until there is a leader.
func TestSim_LoneReplicaThatKnowsNothing(t *testing.T) {
	for name, record := range map[string]func(disk.EntryID) disk.EntryID{
		"no record":    func(disk.EntryID) disk.EntryID { return disk.EntryID{} },
		"another term": func(e disk.EntryID) disk.EntryID { return disk.EntryID{Index: e.Index, Term: e.Term + 1} },
		"beyond the log": func(e disk.EntryID) disk.EntryID {
			return disk.EntryID{Index: e.Index + 1000, Term: e.Term}
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 4, delay: time.Millisecond, tune: noSnapshots})
				c.mark()
				for _, r := range c.all() {
					r.crash()
				}
				alone := c.all()[0]
				alone.disk.committed = record(alone.disk.committed)
				alone.start()
				c.wait(20 * time.Second)
				f, err := alone.now().Read(context.Background(), Read{})
				if !errors.Is(err, ErrStarting) || alone.now().machine.Applied() != 0 {
					t.Errorf("it answers %+v, %v, and has applied %d", f, err, alone.now().machine.Applied())
				}
				for _, r := range c.all()[1:] {
					r.start()
				}
				c.settle()
				select {
				case <-alone.now().CaughtUp():
				case <-time.After(time.Second):
					t.Error("it does not answer, although there is a leader")
				}
			})
		})
	}
}

// The record is older than the snapshot, as after a downgrade to a build that keeps none, and
// an upgrade. If the log goes on after the snapshot, more may be committed than is known, and
// no read is answered until there is a leader.
func TestCommitted_OlderThanTheSnapshot(t *testing.T) {
	for name, goesOn := range map[string]bool{"the log goes on": true, "the snapshot is all": false} {
		t.Run(name, func(t *testing.T) {
			virtually(t, func(t *testing.T, w *virtualCluster) {
				formThree(w)
				alone := without(w.all, w.leader())[0]
				has := func(line string) {
					t.Helper()
					mustPropose(t, w.leader().node, line)
					await(t, line, isTrue("not applied", func() bool { return alone.state.has(line) }))
				}
				has("x:1")
				if err := alone.node.Snapshot(t.Context()); err != nil {
					t.Fatal(err)
				}
				old := disk.EntryID{Index: alone.node.snapshotIndex() - 1, Term: alone.node.raft().CurrentTerm()}
				if goesOn {
					has("x:2")
				}
				alone.stop()
				for _, h := range w.all {
					h.stop()
				}
				alone.disk.committed.e = old
				alone.start()
				wait(20 * time.Second)
				if f, err := alone.node.Read(t.Context(), Read{}); errors.Is(err, ErrStarting) != goesOn {
					t.Errorf("it answers %+v, %v", f, err)
				}
				for _, h := range without(w.all, alone) {
					h.start()
				}
				w.together(w.all...)
				if _, err := alone.node.Read(t.Context(), Read{}); err != nil {
					t.Errorf("with a leader: %v", err)
				}
			})
		})
	}
}
