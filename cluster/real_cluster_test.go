package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// testOptions returns the options of a single-node cluster with a fakeFSM, which stores its data in dir and listens on
// a free port.
func testOptions(t testing.TB, dir string) Options {
	return Options{
		DataDir: dir, PeerAddr: "127.0.0.1:0", URL: urlOf("localhost"), FSM: &fakeFSM{}, BootstrapExpect: 1,
		Logger: testLogger(t), MinFreeBytes: -1,
		OnFatal: func(err error) { t.Errorf("got fatal error %v, want none", err) },
	}
}

// openNode is New and Start in one call.
func openNode(ctx context.Context, o Options) (*Node, error) {
	n := New()
	if err := n.Start(ctx, o); err != nil {
		return nil, err
	}
	return n, nil
}

// mustOpen opens a node, and closes it when the test ends.
func mustOpen(t testing.TB, o Options) *Node {
	t.Helper()
	n, err := openNode(testContext(t), o)
	testutil.Must(t, err)
	t.Cleanup(func() { _ = n.Close(testContext(t)) })
	return n
}

// realCluster is a cluster whose nodes use real data directories and, by default, TCP and the real state machine.
type realCluster struct {
	t    testing.TB
	opts realOptions
	dirs map[string]string // node ID -> data directory

	mu      sync.Mutex
	running map[string]*Node // by node ID
}

type realOptions struct {
	fakeFSM bool
	// network replaces TCP, so that a restarted node keeps its address, ID:9400. It also works in virtual time.
	network *memnet.Network
	tune    func(*Options)
}

const realClusterID = "real"

// startRealCluster starts the voters n1, n2 and n3. They stop when the test ends.
func startRealCluster(t testing.TB, opts realOptions) *realCluster {
	t.Helper()
	c := &realCluster{t: t, opts: opts, dirs: map[string]string{}, running: map[string]*Node{}}

	// The initial configuration needs every address, so all ports are opened before any node starts.
	var options []Options
	var opened []resources
	var conf raft.Configuration
	for _, id := range []string{"n1", "n2", "n3"} {
		o := c.options(id).withDefaults()
		res, err := openResources(t.Context(), o)
		testutil.Must(t, err)
		testutil.Must(t, res.dir.Write(disk.ClusterIDFile, realClusterID))
		conf.Servers = append(conf.Servers, raft.Server{ID: raft.ServerID(id), Address: res.transport.LocalAddr()})
		options, opened = append(options, o), append(opened, res)
	}
	for i, res := range opened {
		res.bootstrap = conf
		n := New()
		testutil.Must(t, n.start(options[i], res))
		t.Cleanup(func() { _ = n.Close(testContext(t)) })
		c.running[n.id] = n
	}

	// Tell n2 to campaign now instead of waiting for its election timeout.
	n1, n2 := c.node("n1"), conf.Servers[1]
	request := &raft.TimeoutNowRequest{RPCHeader: rpcHeader(n1)}
	if err := n1.resources.transport.TimeoutNow(n2.ID, n2.Address, request, &raft.TimeoutNowResponse{}); err != nil {
		t.Logf("waiting for the election timeout: %v", err)
	}
	return c
}

func rpcHeader(from *Node) raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(from.id), Addr: []byte(from.PeerAddr())}
}

// options returns the options of a node, with a new state machine. It creates the data directory if there is none.
func (c *realCluster) options(id string, join ...string) Options {
	_, benchmark := c.t.(*testing.B)
	switch {
	case c.dirs[id] != "":
	case benchmark:
		c.dirs[id] = c.t.TempDir()
	default:
		c.dirs[id] = testutil.MemoryDir(c.t)
	}
	o := testOptions(c.t, c.dirs[id])
	o.NodeID, o.URL, o.Logger, o.Discover = id, urlOf(id), o.Logger.With("at", id), c.discover
	for _, other := range join {
		o.Join = append(o.Join, urlOf(other))
	}
	if c.opts.network != nil {
		o.Network, o.PeerAddr = c.opts.network.Host(id), id+":9400"
	} else if !benchmark {
		o.TimingFactor = 10 // A pause on a busy machine must not cause an election.
	}
	if !c.opts.fakeFSM {
		o.FSM = fsm.New(fsm.Options{OnFatal: o.OnFatal})
	}
	if c.opts.tune != nil {
		c.opts.tune(&o)
	}
	return o
}

// discover stands in for the REST request that returns a replica's identity.
func (c *realCluster) discover(_ context.Context, url string) (Identity, error) {
	for _, n := range c.nodes() {
		if urlOf(n.id) == url {
			return n.Identity(), nil
		}
	}
	return Identity{}, errors.New("connection refused")
}

// open starts or restarts a node.
func (c *realCluster) open(id string, join ...string) *Node {
	c.t.Helper()
	n := mustOpen(c.t, c.options(id, join...))
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running[id] = n
	return n
}

func (c *realCluster) close(id string) {
	c.t.Helper()
	mustClose(c.t, c.node(id))
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.running, id)
}

func (c *realCluster) node(id string) *Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.running[id]
}

// nodes returns the running nodes, ordered by ID.
func (c *realCluster) nodes() []*Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.SortedFunc(maps.Values(c.running), func(a, b *Node) int { return cmp.Compare(a.id, b.id) })
}

func (c *realCluster) fake(id string) *fakeFSM { return c.node(id).opts.FSM.(*fakeFSM) }

// waitLeader waits until all running nodes agree on a leader.
func (c *realCluster) waitLeader() (leader *Node) {
	c.t.Helper()
	waitFor(c.t, "a leader is elected", func() error {
		nodes := c.nodes()
		i := slices.IndexFunc(nodes, (*Node).IsLeader)
		if i < 0 {
			return ErrNoLeader
		}
		leader = nodes[i]
		for _, n := range nodes {
			if got, _ := n.Leader(); got.NodeID != leader.id {
				return fmt.Errorf("%s: got leader %q, want %q", n.id, got.NodeID, leader.id)
			}
		}
		return nil
	})
	return leader
}

func (c *realCluster) followers() []*Node { return except(c.nodes(), c.waitLeader()) }

// waitMembers waits until the running nodes are exactly the cluster's voters, and are all ready.
func (c *realCluster) waitMembers() {
	c.t.Helper()
	waitFor(c.t, "the membership is complete", func() error { return checkMembers(c.nodes()) })
}
