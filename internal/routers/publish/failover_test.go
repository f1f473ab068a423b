package publish

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// replica is a cluster member with a Publisher, wired as in cmd/kvctrld/internal/app.
type replica struct {
	node   *cluster.Node
	events string // port of p1:80
	stop   func()
}

// startReplicas starts a cluster whose leader connects to one router.
func startReplicas(t *testing.T, size int, source routers.Source, connect string) []*replica {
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
		o := Options{Source: source, Map: newFakeMap(mapWithPort("")), Connect: []string{connect}, Ready: r.node.Ready}
		nextPorts := watchPorts(&o)
		p := New(o)
		ctx, stopServing := context.WithCancel(context.Background())
		var serving sync.WaitGroup
		serving.Go(func() {
			if err := p.Serve(ctx); err != nil {
				t.Error(err)
			}
		})
		r.stop = sync.OnceFunc(func() { // the node stops last, as in cmd/kvctrld/internal/app
			stopServing()
			serving.Wait()
			limit, cancel := context.WithTimeout(context.Background(), testTimeout)
			defer cancel()
			if err := r.node.Close(limit); err != nil {
				t.Error(err)
			}
		})
		t.Cleanup(r.stop)
		state := fsm.New(fsm.Options{})
		disk := testutil.MemoryDir(t)
		starting.Go(func() {
			if err := r.node.Start(t.Context(), cluster.Options{
				DataDir: disk, NodeID: fmt.Sprintf("n%d", i+1), PeerAddr: "127.0.0.1:0", URL: urls[i], MinFreeBytes: -1,
				Join: urls, BootstrapExpect: size, Discover: discover,
				LeaderTasks: []cluster.LeaderTask{{Name: "KV events", Run: p.Lead}},
				FSM:         state,
			}); err != nil {
				t.Error(err)
			}
		})
		r.events, _ = nextPorts()
	}
	starting.Wait()
	return all
}

// awaitLeader waits for an election, and returns the leader and the followers.
func awaitLeader(t *testing.T, all []*replica) (leader *replica, followers []*replica) {
	t.Helper()
	for deadline := time.Now().Add(testTimeout); time.Now().Before(deadline); <-time.After(10 * time.Millisecond) {
		leader, followers = nil, nil
		for _, r := range all {
			if r.node.IsLeader() {
				leader = r
			} else {
				followers = append(followers, r)
			}
		}
		if leader != nil {
			return leader, followers
		}
	}
	t.Fatal("no leader was elected")
	return nil, nil
}

// One router has an outbound connection, and one is connected to each replica. The router of the stopped leader
// reconnects to another replica.
func TestFailover_AllRoutersConverge(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0, a1, b0 := chunk("a", 0, on("s1", routers.CPU)), chunk("a", 1, on("s1", routers.CPU)),
		chunk("b", 0, on("s1", routers.Disk))
	source.update(a0, a1, b0)
	outbound, address := bindRouter(t, "")
	all := startReplicas(t, 3, source, address)
	leader, followers := awaitLeader(t, all)
	movingRouter := connectRouter(t, leader.events)
	inbound := []*fakeRouter{movingRouter}
	for _, r := range followers {
		inbound = append(inbound, connectRouter(t, r.events))
	}
	awaitAll := func(chunks ...routers.Chunk) {
		t.Helper()
		outbound.await(chunksByTopic{topic("p1:80"): chunks, topic("p2:80"): chunks})
		for _, r := range inbound {
			r.await(chunksByTopic{"": chunks})
		}
	}
	awaitAll(a0, a1, b0)

	leader.stop()
	if err := movingRouter.socket.Connect(followers[0].events); err != nil {
		t.Fatal(err)
	}
	source.update(chunk("a", 1)) // the cluster may have no leader at this point
	awaitLeader(t, followers)
	c0 := chunk("c", 0, on("s1", routers.CPU))
	source.update(c0)
	awaitAll(a0, b0, c0) // read also checks that sequence numbers increase
}
