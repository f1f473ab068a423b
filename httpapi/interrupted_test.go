package httpapi

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
	"github.com/kvctrl/kvctrl/registry"
)

// TestCommand_NetworkIsInterrupted cuts the network while a follower forwards a command. TCP's exponential backoff
// would delay the command until long after the network has healed. Instead, it must complete as soon as the follower
// hears from the leader again, and still reach its worker only once.
func TestCommand_NetworkIsInterrupted(t *testing.T) {
	for _, tt := range []struct {
		name string
		cut  func(net *memnet.Network, follower, leader string)
	}{
		{"the leader does not hear the follower",
			func(n *memnet.Network, follower, leader string) { n.Cut(follower, leader) }},
		{"the follower does not hear the leader",
			func(n *memnet.Network, follower, leader string) { n.Cut(leader, follower) }},
		{"neither hears the other", func(n *memnet.Network, follower, leader string) {
			n.Partition([]string{follower}, []string{leader})
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRaftCluster(t)
				leader, follower := c.waitReady(t)
				clear := func(event string) {
					w := httptest.NewRecorder()
					r := httptest.NewRequest(http.MethodPost, "/clear",
						strings.NewReader(`{"instance_id":"i","location":"L","event_id":"`+event+`"}`))
					r.Header.Set("Content-Type", "application/json")
					follower.rest.Handler().ServeHTTP(w, r)
					want(t, w, 200, `{"event_id":"`+event+`","num_tokens":5}`)
				}
				clear("before") // This opens the connection.
				tt.cut(c.net, follower.node.NodeID(), leader.node.NodeID())
				var healed time.Time
				go func() {
					time.Sleep(3200 * time.Millisecond) // just after TCP's fourth attempt; the fifth is at 6.3 s
					healed = time.Now()
					c.net.HealAll()
				}()
				clear("during")
				if late := time.Since(healed); late > 1500*time.Millisecond {
					t.Errorf("got the response %v after the network healed, want at most 1.5s", late)
				}
				wantEqual(t, "commands that the worker received", c.commands.Load(), 2)
			})
		})
	}
}

// raftCluster has three real replicas with executors and HTTP servers. It runs in virtual time, on an in-memory network
// that retransmits like TCP.
type raftCluster struct {
	net      *memnet.Network
	all      []*raftReplica
	commands atomic.Int64 // received by workers
}

type raftReplica struct {
	node *cluster.Node
	rest *Server
}

// Request implements executor.Dialer: every worker answers.
func (c *raftCluster) Request(context.Context, string, []byte) ([]byte, error) {
	c.commands.Add(1)
	return lmcache.Append(nil, &lmcache.ClearWorkerRetMsg{NumTokens: 5}), nil
}

func newRaftCluster(t *testing.T) *raftCluster {
	t.Helper()
	c := &raftCluster{net: memnet.New(1)}
	c.net.Resend(204 * time.Millisecond)
	t.Cleanup(func() {
		for _, r := range c.all {
			if err := r.node.Close(context.Background()); err != nil {
				t.Error(err)
			}
		}
		<-time.After(time.Minute) // Let Raft's last timers fire inside the bubble.
	})
	var urls []string
	for i := range 3 {
		urls = append(urls, fmt.Sprintf("http://n%d:9000", i+1))
	}
	started := make(chan struct{}) // Discovery reads c.all, so it must wait until the list is complete.
	defer close(started)
	discover := func(ctx context.Context, url string) (cluster.Identity, error) {
		<-started
		return c.discover(ctx, url)
	}
	for i, url := range urls {
		id := fmt.Sprintf("n%d", i+1)
		node, state := cluster.New(), fsm.New(fsm.Options{})
		exec, err := executor.New(executor.Options{Log: node, Registry: state.Registry, Dialer: c})
		testutil.Must(t, err)
		r := &raftReplica{node: node, rest: newRig(t, func(o *Options) {
			o.Node, o.State, o.Executor = node, state, exec
		}).s}
		c.all = append(c.all, r)
		testutil.Must(t, node.Start(t.Context(), cluster.Options{
			DataDir: testutil.MemoryDir(t), NodeID: id, PeerAddr: id + ":9400", URL: url, Network: c.net.Host(id),
			MinFreeBytes: -1,
			Join:         urls, BootstrapExpect: 3, Discover: discover,
			PeerHandlers: map[string]http.Handler{"/rest/": r.rest.PeerHandler()},
			FSM:          state,
			LeaderTasks:  []cluster.LeaderTask{{Name: "executor", Run: exec.Lead}},
			OnFatal:      func(err error) { t.Error(err) },
		}))
	}
	return c
}

func (c *raftCluster) discover(_ context.Context, url string) (cluster.Identity, error) {
	for _, r := range c.all {
		if id := r.node.Identity(); id.URL == url {
			return id, nil
		}
	}
	return cluster.Identity{}, cluster.ErrUnreachable
}

// waitReady waits until all replicas are ready, registers a worker, and returns the leader and a follower.
func (c *raftCluster) waitReady(t *testing.T) (leader, follower *raftReplica) {
	t.Helper()
	for ready := 0; ready < len(c.all); {
		time.Sleep(100 * time.Millisecond)
		ready, leader, follower = 0, nil, nil
		for _, r := range c.all {
			if r.node.Ready() == nil {
				ready++
			}
			if r.node.IsLeader() {
				leader = r
			} else {
				follower = r
			}
		}
	}
	b := fsm.NewBatch(registry.SessionID{1})
	b.Register(registry.Registration{Instance: "i", IP: "127.0.0.1", Port: 1, At: 1})
	if _, err := leader.node.Propose(t.Context(), b.Encode(1, 1)); err != nil {
		t.Fatal(err)
	}
	return leader, follower
}
