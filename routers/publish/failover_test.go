package publish

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/routers"
)

// replica is one of a cluster, with a Publisher as internal/app connects it.
type replica struct {
	node   *cluster.Node
	events string // port of p1:80
	stop   func()
}

// startReplicas starts a cluster, which connects to a router.
func startReplicas(t *testing.T, size int, f routers.Source, connect string) []*replica {
	t.Helper()
	var all []*replica
	var urls []string
	for i := range size {
		all = append(all, &replica{node: cluster.New()})
		urls = append(urls, fmt.Sprintf("http://n%d:9300", i+1))
	}
	discover := func(_ context.Context, url string) (cluster.Identity, error) {
		for _, r := range all {
			if id := r.node.Identity(); id.URL == url {
				return id, nil
			}
		}
		return cluster.Identity{}, cluster.ErrUnreachable
	}
	var starting sync.WaitGroup
	for i, r := range all {
		o := Options{Source: f, Map: newPods(withPort("")), Connect: []string{connect}, Ready: r.node.Ready}
		port := opened(&o)
		p := New(o)
		ctx, end := context.WithCancel(context.Background())
		var serving sync.WaitGroup
		serving.Go(func() {
			if err := p.Serve(ctx); err != nil {
				t.Error(err)
			}
		})
		r.stop = sync.OnceFunc(func() { // as the process does: the node last
			end()
			serving.Wait()
			limit, cancel := context.WithTimeout(context.Background(), testPatience)
			defer cancel()
			if err := r.node.Close(limit); err != nil {
				t.Error(err)
			}
		})
		t.Cleanup(r.stop)
		state := fsm.New(fsm.Options{})
		disk := t.TempDir()
		starting.Go(func() {
			if err := r.node.Start(t.Context(), cluster.Options{
				DataDir: disk, NodeID: fmt.Sprintf("n%d", i+1), PeerAddr: "127.0.0.1:0", URL: urls[i], MinFreeBytes: -1,
				Join: urls, BootstrapExpect: size, Discover: discover,
				LeaderTasks: []cluster.LeaderTask{p.LeaderTask()},
				FSM:         state, Members: func() []registry.Member { return state.Registry().Members() },
			}); err != nil {
				t.Error(err)
			}
		})
		r.events, _ = port()
	}
	starting.Wait()
	return all
}

// places returns the leader and the others, as soon as there is one.
func places(t *testing.T, all []*replica) (leader *replica, others []*replica) {
	t.Helper()
	for deadline := time.Now().Add(testPatience); time.Now().Before(deadline); <-time.After(10 * time.Millisecond) {
		leader, others = nil, nil
		for _, r := range all {
			if r.node.IsLeader() {
				leader = r
			} else {
				others = append(others, r)
			}
		}
		if leader != nil {
			return leader, others
		}
	}
	t.Fatal("nobody leads")
	return nil, nil
}

// TestFailover has a router that waits, and others that have dialled each replica. The one of the leader that is killed
// dials another replica then.
func TestFailover(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, a1, b0 := chunk("a", 0, at("s1", routers.CPU)), chunk("a", 1, at("s1", routers.CPU)),
		chunk("b", 0, at("s1", routers.Disk))
	f.tell(a0, a1, b0)
	waiting, address := listen(t, "")
	all := startReplicas(t, 3, f, address)
	leader, others := places(t, all)
	moves := dial(t, leader.events)
	dialled := []*router{moves}
	for _, r := range others {
		dialled = append(dialled, dial(t, r.events))
	}
	everywhere := func(chunks ...routers.Chunk) {
		t.Helper()
		waiting.await(told{topic("p1:80"): chunks, topic("p2:80"): chunks})
		for _, r := range dialled {
			r.await(told{"": chunks})
		}
	}
	everywhere(a0, a1, b0)

	leader.stop()
	if err := moves.socket.Connect(others[0].events); err != nil {
		t.Fatal(err)
	}
	f.tell(chunk("a", 1)) // nobody may be there to say so
	places(t, others)
	c0 := chunk("c", 0, at("s1", routers.CPU))
	f.tell(c0)
	everywhere(a0, b0, c0) // with higher numbers than before, as read checks
}
