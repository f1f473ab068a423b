package cluster

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// simCluster runs real nodes with Raft's real transport on an in-memory network and in-memory disks. It must be used
// inside inVirtualTime, and stops when the test ends.
type simCluster struct {
	t       testing.TB
	opts    simOptions
	net     *memnet.Network
	rand    *rand.Rand // only for the test's own goroutine
	history *history   // checks Raft's safety properties as entries are applied
	load    simLoad    // clients that write and read

	initial raft.Configuration // the voters of addVoters
	closing sync.WaitGroup     // goroutines that end after their node has exited
	slept   time.Duration      // total duration of suspends, by which all wall clocks are ahead
	// refusedDials has a key [2]string{from, to} for each direction in which new connections are refused.
	refusedDials sync.Map

	mu     sync.Mutex
	list   []*simReplica
	clones []*simReplica // replicas on copied disks; see sim_clone_test.go
}

type simOptions struct {
	seed     uint64
	replicas int           // default 3
	latency  time.Duration // of every link, plus up to 50% jitter
	wal      bool          // the log stores reject gaps, as raft-wal does
	// peerFaultsOnly exempts discovery, which uses the REST port, from network faults.
	peerFaultsOnly bool
	// tune and tuneResources are applied at every start of a node.
	tune          func(*Options)
	tuneResources func(*resources)

	// fakeFSM selects the smallest fixture: a fakeFSM, disks without latency, and the default snapshot settings. The
	// history, the load and the options below need the real state machine.
	fakeFSM bool

	operations bool     // the leader continually creates and finishes operations
	checks     bool     // the replicas run consistency checks
	fleet      SimFleet // MP servers that report to the replicas
	app        SimApp   // builds the rest of each replica's process
	// frequentCommits keeps commit notifications and snapshots frequent although there is an app.
	frequentCommits bool
}

const (
	simClusterID = "simulated"
	// catchUpLimit is how long a replica may take to catch up after a fault. A dial over a cut link alone takes 3 s.
	catchUpLimit = 15 * time.Second
)

// noSnapshots keeps the whole log.
func noSnapshots(o *Options) { o.SnapshotThreshold, o.TrailingLogs = 1<<20, 2<<20 }

// fewIdleMessages makes virtual time cheap. By default, an idle leader sends its commit index every 5 ms, which
// dominates the CPU time of a test that mostly waits.
func fewIdleMessages(o *Options) { o.CommitTimeout = 50 * time.Millisecond }

// newSim returns a cluster without replicas.
func newSim(t testing.TB, o simOptions) *simCluster {
	c := &simCluster{
		t: t, opts: o, net: memnet.New(o.seed), rand: rand.New(rand.NewPCG(o.seed, 1)), history: newHistory(t),
	}
	c.load.init(c, o.seed)
	t.Cleanup(c.stop)
	return c
}

// startSim starts a cluster of voters named n1, n2 and so on.
func startSim(t testing.TB, o simOptions) *simCluster {
	t.Helper()
	c := newSim(t, o)
	c.addVoters(cmp.Or(o.replicas, 3))
	c.startAll()
	return c
}

// startSingleNode starts a single-node cluster with a fakeFSM, and waits until it is ready.
func startSingleNode(t testing.TB, o simOptions) *simNode {
	t.Helper()
	o.replicas, o.fakeFSM = 1, true
	n := startSim(t, o).nodes()[0]
	waitFor(t, "ready", n.Ready)
	return n
}

// add adds a stopped replica with an empty disk.
func (c *simCluster) add(id string) *simReplica {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := &simReplica{c: c, id: id, hostname: id, fatals: make(chan error, 16)}
	r.disk = newSimDisk(c.opts.seed + uint64(len(c.list))<<32)
	r.disk.monotonic = c.opts.wal
	if c.opts.fakeFSM {
		r.disk.setMaxSyncTime(0)
	}
	c.list = append(c.list, r)
	return r
}

// addVoters adds stopped replicas that are already configured as the cluster's voters.
func (c *simCluster) addVoters(count int) []*simReplica {
	for i := range count {
		r := c.add(fmt.Sprintf("n%d", i+1))
		r.initialVoter = true
		r.disk.setFile(disk.ClusterIDFile, simClusterID)
		r.disk.setFile(members.MemberFile, simClusterID)
		c.initial.Servers = append(c.initial.Servers, r.voter())
	}
	c.setLatency(c.opts.latency)
	return c.replicas()
}

// startAll starts the replicas that are down, except the removed ones.
func (c *simCluster) startAll() {
	c.t.Helper()
	for _, r := range c.replicas() {
		if r.node() == nil && !r.removed {
			r.start()
		}
	}
}

// stopAll stops all replicas gracefully.
func (c *simCluster) stopAll() {
	for _, r := range c.withClones() {
		r.stop()
	}
}

// stop shuts the cluster down, and reports the fatal errors that the test did not wait for.
func (c *simCluster) stop() {
	c.load.stop()
	c.net.HealAll()
	c.stopAll()
	c.closing.Wait()
	for _, r := range c.replicas() {
		r.wantNoFatal()
	}
}

// replicas returns all replicas, whether or not they are running.
func (c *simCluster) replicas() []*simReplica {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.list)
}

// withClones returns the replicas and their clones.
func (c *simCluster) withClones() []*simReplica {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Concat(c.list, c.clones)
}

func (c *simCluster) replica(id string) *simReplica {
	all := c.replicas()
	return all[slices.IndexFunc(all, func(r *simReplica) bool { return r.id == id })]
}

// idsExcept returns the IDs of all replicas but the given ones.
func (c *simCluster) idsExcept(excluded ...string) []string {
	var ids []string
	for _, r := range c.replicas() {
		ids = append(ids, r.id)
	}
	return except(ids, excluded...)
}

// except returns a copy of all without the excluded elements.
func except[T comparable](all []T, excluded ...T) []T {
	return slices.DeleteFunc(slices.Clone(all), func(v T) bool { return slices.Contains(excluded, v) })
}

// nodes returns the running nodes.
func (c *simCluster) nodes() []*simNode {
	var nodes []*simNode
	for _, r := range c.replicas() {
		if n := r.node(); n != nil {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// members returns the running nodes that are in the leader's configuration.
func (c *simCluster) members() []*simNode {
	leader := c.waitLeader()
	return slices.DeleteFunc(c.nodes(), func(n *simNode) bool { return leader.suffrageOf(n.id) == notMember })
}

// leader returns the leader with the highest term, or nil if there is none.
func (c *simCluster) leader() *simNode {
	var leader *simNode
	for _, n := range c.nodes() {
		isNewest := leader == nil || n.Term() > leader.Term()
		if n.IsLeader() && isNewest {
			leader = n
		}
	}
	return leader
}

func (c *simCluster) waitLeader() (leader *simNode) {
	c.t.Helper()
	waitUntil(c.t, "a leader is elected", func() bool {
		leader = c.leader()
		return leader != nil
	})
	return leader
}

// waitLeaderAmong waits until one of the candidates is the leader.
func (c *simCluster) waitLeaderAmong(candidates ...*simReplica) (leader *simReplica) {
	c.t.Helper()
	waitUntil(c.t, "one of the candidates leads", func() bool {
		leader = c.waitLeader().replica
		return slices.Contains(candidates, leader)
	})
	return leader
}

// followers waits for a leader, and returns the other running nodes.
func (c *simCluster) followers() []*simNode { return except(c.nodes(), c.waitLeader()) }

// wantLeader checks that a node is still the leader, and in the same term.
func (c *simCluster) wantLeader(want *simNode, term uint64) {
	c.t.Helper()
	if got := c.waitLeader(); got != want || got.Term() != term {
		c.t.Errorf("got leader %s in term %d, want %s in term %d", got.id, got.Term(), want.id, term)
	}
}

// waitFormatLevel waits until the cluster has reached a format level.
func (c *simCluster) waitFormatLevel(level int) {
	c.t.Helper()
	waitUntil(c.t, "the format level is raised", func() bool { return c.waitLeader().Status().FormatLevel >= level })
}

// commitNoop commits a noopEntry, retrying across leader changes. The history compares the replicas' digests at every
// such entry.
func (c *simCluster) commitNoop() Applied {
	c.t.Helper()
	for deadline := time.Now().Add(catchUpLimit); ; time.Sleep(20 * time.Millisecond) {
		applied, err := c.waitLeader().Propose(timeoutContext(c.t, 2*time.Second), noopEntry())
		if err == nil {
			return applied
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("Propose: got %v, want success within %v", err, catchUpLimit)
		}
	}
}

// waitConverged commits a no-op, waits until all running members have applied it, and returns its index. The test fails
// if their states differ at that index.
func (c *simCluster) waitConverged() uint64 {
	c.t.Helper()
	index := c.commitNoop().Index
	ctx := timeoutContext(c.t, catchUpLimit)
	for _, n := range c.members() {
		if err := n.state.WaitApplied(ctx, index); err != nil {
			c.t.Fatalf("%s: got applied index %d (%v), want %d\n%s", n.id, n.state.Applied(), err, index, c.describe())
		}
	}
	return index
}

// abortIfFailed ends a randomized test after its first failed cycle, and reports that cycle's faults.
func (c *simCluster) abortIfFailed(cycle int, faults ...string) {
	c.t.Helper()
	if c.t.Failed() {
		c.t.Fatalf("seed %d failed in cycle %d with the faults %q\n%s", c.opts.seed, cycle, faults, c.describe())
	}
}

// describe returns the Raft state of the running nodes, for failure messages.
func (c *simCluster) describe() string {
	var s strings.Builder
	for _, n := range c.nodes() {
		fmt.Fprintf(&s, "%s: %v in term %d, applied index %d, last index %d, leader %q\n",
			n.id, n.Role(), n.Term(), n.machine.Applied(), n.raft().LastIndex(), n.Status().Leader.NodeID)
	}
	return s.String()
}
