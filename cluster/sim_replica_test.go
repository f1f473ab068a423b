package cluster

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// simReplica is a machine in a simCluster: a host, a disk and settings, all of which outlast its process. A test may
// change the settings while the replica is down.
type simReplica struct {
	c        *simCluster
	id       string
	hostname string
	disk     *simDisk

	advertise       string         // --peer-advertise
	join            []string       // --join, as host names
	bootstrapExpect int            // --bootstrap-expect
	noVote          bool           // --no-vote
	tune            func(*Options) // applied after simOptions.tune

	initialVoter bool // starts with the cluster's initial configuration instead of joining
	removed      bool // has left the cluster, so startAll skips it
	isClone      bool // runs on a copy of another replica's disk

	fatals        chan error    // the errors passed to OnFatal; any that the test does not receive fail it
	lastReadIndex atomic.Uint64 // the highest index that a read has returned, across restarts
	skew          atomic.Int64  // how far the wall clock is ahead, in nanoseconds
	running       atomic.Pointer[simNode]
}

// simNode is one process of a simReplica, from its start until it stops or crashes.
type simNode struct {
	*Node
	replica *simReplica
	state   *recordingFSM // nil with simOptions.fakeFSM
	fake    *fakeFSM      // nil without it
	outbox  SimOutbox     // nil without simOptions.fleet
	started chan struct{}
	exited  chan struct{}
}

// node returns the running node, or nil while the replica is down.
func (r *simReplica) node() *simNode { return r.running.Load() }

func (r *simReplica) host() *memnet.Host { return r.c.net.Host(r.hostname) }
func (r *simReplica) addr() string       { return r.hostname + ":9400" }
func (r *simReplica) url() string        { return urlOf(r.hostname) }

func (r *simReplica) voter() raft.Server {
	return raft.Server{Suffrage: raft.Voter, ID: raft.ServerID(r.id), Address: raft.ServerAddress(r.addr())}
}

func (r *simReplica) start() *simReplica {
	r.c.t.Helper()
	if err := r.tryStart(); err != nil {
		r.c.t.Fatalf("start %s: %v", r.id, err)
	}
	return r
}

// tryStart starts a node, and returns the error that Open would.
func (r *simReplica) tryStart() error {
	r.host().Up()
	n := &simNode{Node: New(), replica: r, started: make(chan struct{}), exited: make(chan struct{})}
	n.clock = clustertime.New(func() time.Time { return time.Now().Add(time.Duration(r.skew.Load())) })
	o := r.options(n)
	res, err := r.openResources(n, o.Logger)
	if err != nil {
		return err
	}
	if err := n.start(o.withDefaults(), res); err != nil {
		return errors.Join(err, res.transport.Close())
	}
	if !r.c.opts.fakeFSM {
		n.raft().RegisterObserver(raft.NewObserver(nil, false, r.recordElection))
	}
	if r.c.opts.fleet != nil {
		n.outbox = NewSimOutbox(n.Node, n.state.directory)
		r.c.closing.Go(func() { n.outbox.Serve(n.exited) })
	}
	r.running.Store(n)
	close(n.started)
	return nil
}

// options creates the state machine of a new node, and returns the node's options.
func (r *simReplica) options(n *simNode) Options {
	o := Options{
		NodeID: r.id, PeerAddr: r.addr(), URL: r.url(), BootstrapExpect: r.bootstrapExpect, NoVote: r.noVote,
		Discover: r.discover, OnFatal: n.onFatal, MinFreeBytes: -1, Version: "1.2-test",
		Logger: testLogger(r.c.t).With("at", r.hostname),
	}
	for _, hostname := range r.join {
		o.Join = append(o.Join, urlOf(hostname))
	}
	if r.c.opts.fakeFSM {
		n.fake = &fakeFSM{}
		o.FSM = n.fake
		fewIdleMessages(&o)
	} else {
		r.useRealFSM(n, &o)
	}
	for _, tune := range []func(*Options){r.c.opts.tune, r.tune} {
		if tune != nil {
			tune(&o)
		}
	}
	return o
}

// useRealFSM sets up the real state machine with frequent snapshots, and the components that simOptions asks for.
func (r *simReplica) useRealFSM(n *simNode, o *Options) {
	n.state = newRecordingFSM(r.id, r.c.history)
	o.FSM = n.state
	o.SnapshotThreshold, o.TrailingLogs, o.SnapshotInterval = 64, 96, 400*time.Millisecond
	if r.c.opts.operations {
		o.LeaderTasks = []LeaderTask{{Name: "operations", Run: func(ctx context.Context, term uint64) error {
			return r.c.load.runOperations(ctx, n, term)
		}}}
	}
	if r.c.opts.fleet != nil {
		o.LeaderTasks = append(o.LeaderTasks, NewSimTasks(n.Node, n.state.directory, r.c.opts.fleet)...)
	}
	if r.c.opts.checks {
		o.CheckInterval = simCheckInterval
	}
	if r.c.opts.app != nil {
		r.startApp(n, o)
	}
}

// openResources opens the disk and the peer port for a new node.
func (r *simReplica) openResources(n *simNode, log hclog.Logger) (res resources, err error) {
	store := r.disk.open()
	res = resources{
		nodeID: r.id, store: store, storePath: "memory of " + r.id, snapshots: simSnapshots{r.disk, store},
		committed: simCommitted{store}, dir: simFiles{store},
	}
	if err := members.CheckNotRemoved(res.dir, res.storePath, r.id); err != nil {
		return resources{}, err
	}
	if r.initialVoter {
		res.bootstrap = r.c.initial
	}
	network := simNetwork{Host: r.host(), node: n}
	res.port, err = peer.Listen(context.Background(), peer.Config{Network: network, Listen: r.addr(),
		Advertise: r.advertise, Log: log})
	if err != nil {
		return resources{}, err
	}
	res.transport = raftnet.New(res.port, log)
	if r.c.opts.tuneResources != nil {
		r.c.opts.tuneResources(&res)
	}
	return res, nil
}

// recordElection is a Raft observer's filter that reports won elections to the history.
func (r *simReplica) recordElection(o *raft.Observation) bool {
	if state, ok := o.Data.(raft.RaftState); ok && state == raft.Leader {
		r.c.history.recordLeader(r.id, o.Raft.CurrentTerm())
		if r.isClone {
			r.c.history.failf("clone at %s: got elected, want it never to lead", r.hostname)
		}
	}
	return false
}

// discover stands in for the REST request that returns another replica's identity.
func (r *simReplica) discover(_ context.Context, url string) (Identity, error) {
	for _, other := range r.c.withClones() {
		n := other.node()
		if n == nil || n.opts.URL != url {
			continue
		}
		if r.c.opts.peerFaultsOnly || r.c.net.Whole(r.hostname, other.hostname) {
			return n.Identity(), nil
		}
	}
	return Identity{}, errors.New("connection refused")
}

// crash simulates a power failure, which may lose unsynced writes. The node's goroutines end in the background, cut off
// from the network and the disk.
func (r *simReplica) crash() {
	n := r.running.Swap(nil)
	if n == nil {
		return
	}
	n.powerOff()
	r.c.closing.Go(func() {
		if err := n.Close(context.Background()); err != nil {
			r.c.history.failf("Close of the crashed %s: got %v, want success", r.id, err)
		}
	})
}

func (n *simNode) powerOff() {
	n.replica.host().Down() // The network goes first, so that no lost write is acknowledged.
	n.replica.disk.crash()
	close(n.exited)
}

// stop shuts the replica down gracefully, as SIGTERM does.
func (r *simReplica) stop() {
	n := r.running.Swap(nil)
	if n == nil {
		return
	}
	if err := n.Close(context.Background()); err != nil {
		r.c.history.failf("Close of %s: got %v, want success", r.id, err)
	}
	close(n.exited)
	if open := r.c.net.Conns(r.hostname); open != 0 {
		r.c.history.failf("%s: got %d open connections after Close, want 0", r.id, open)
	}
}

// exitAfterFatal closes the node and ends its process, as kvctrld does after OnFatal. It returns the error of Close.
func (r *simReplica) exitAfterFatal() error {
	n := r.running.Swap(nil)
	defer n.powerOff()
	return n.Close(context.Background())
}

// hasExited reports whether the process is gone. If so, a real client would not have received its response.
func (n *simNode) hasExited() bool {
	select {
	case <-n.exited:
		return true
	default:
		return false
	}
}

func (n *simNode) onFatal(err error) {
	switch r := n.replica; {
	case n.hasExited():
	case r.isClone:
		<-n.started
		r.crash()
	case !r.c.history.suspended.Load():
		r.fatals <- err
	}
}

// waitFatal returns the next error that the replica passes to OnFatal.
func (r *simReplica) waitFatal(timeout time.Duration) error {
	r.c.t.Helper()
	select {
	case err := <-r.fatals:
		return err
	case <-time.After(timeout):
		r.c.t.Fatalf("%s: got no fatal error within %v, want one\n%s", r.id, timeout, r.c.describe())
		return nil
	}
}

func (r *simReplica) wantNoFatal() {
	r.c.t.Helper()
	for len(r.fatals) > 0 {
		r.c.t.Errorf("%s: got fatal error %v, want none", r.id, <-r.fatals)
	}
}

// statusOf returns what this node reports about a member.
func (n *simNode) statusOf(id string) NodeStatus {
	for _, status := range n.Status().Nodes {
		if status.NodeID == id {
			return status
		}
	}
	return NodeStatus{}
}

// simNetwork is the network of one node. A crashed node cannot dial, even after its host has restarted.
type simNetwork struct {
	*memnet.Host
	node *simNode
}

func (s simNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	if s.node.hasExited() {
		return nil, errors.New("the process has exited")
	}
	from := s.node.replica
	if to, _, _ := net.SplitHostPort(addr); from.c.refusesDial(from.id, to) {
		return nil, syscall.ECONNREFUSED
	}
	return s.Host.Dial(ctx, addr)
}
