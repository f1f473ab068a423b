package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

const (
	// formTimeout limits the wait for a cluster to form or recover. It allows for the race detector on a busy machine.
	formTimeout = 2 * time.Minute
	// idleConnTimeout is well below the 10 s after which a replica closes a connection that has never had a request.
	// net/http pools such connections, and does not retry a POST that finds one closed.
	idleConnTimeout = 3 * time.Second
	digestTimeout   = 2 * time.Minute // limits the wait for replicas to converge
)

// ClusterOptions are the differences from a default cluster.
type ClusterOptions struct {
	Args           []string // additional flags for every replica
	Binary         string   // default: built from this checkout
	Coordinator    bool     // as in Options
	UnsafeCommands bool     // as in Options
	// ProductionTimeouts is for tests of timing. Other tests use longer election timeouts, so that a busy machine does
	// not change the leader. Benchmarks and released binaries always use the production timeouts.
	ProductionTimeouts bool
	// Namespaces gives each replica its own network namespace and address, so that Cut and
	// Isolate work. If that is not possible, the test is skipped with a message.
	Namespaces bool
	// DataDir is where replica i keeps its data. Default: a new directory.
	DataDir func(i int) string

	// balancer sets the replicas' addresses and ports to those that the load balancer expects.
	balancer *BalancerOptions
	// security is as in Options.
	security *security
}

// Cluster is a set of replicas that form one Raft cluster.
//
// It is not safe for concurrent use, except where a method says so.
type Cluster struct {
	t        testing.TB
	o        ClusterOptions
	net      *network // nil if all replicas use loopback
	replicas []*Replica
	client   *http.Client
	digests  digestLog
}

// StartCluster forms a cluster of n replicas, and returns when all are ready and agree on
// the leader.
func StartCluster(t testing.TB, n int, o ClusterOptions) *Cluster {
	t.Helper()
	transport := &http.Transport{MaxIdleConnsPerHost: 4, IdleConnTimeout: idleConnTimeout}
	c := &Cluster{t: t, o: o, client: o.security.client(exitTimeout, transport)}
	t.Cleanup(transport.CloseIdleConnections)
	if o.Namespaces {
		c.net = newNetwork(t)
	}
	for range n {
		c.newReplica()
	}
	for try := 0; ; try++ {
		c.form()
		_, err := c.await(formTimeout)
		if err == nil {
			return c
		}
		// Another process may take a port between the check and the bind.
		if try == 3 || !slices.ContainsFunc(c.replicas, (*Replica).portTaken) {
			t.Fatal(err)
		}
		for _, r := range c.replicas {
			r.Kill()
			r.allocatePorts()
			if err := os.RemoveAll(r.DataDir); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// newReplica adds a replica that is not started.
func (c *Cluster) newReplica() *Replica {
	c.t.Helper()
	o := Options{Binary: c.o.Binary, Coordinator: c.o.Coordinator, Args: c.o.Args, security: c.o.security,
		UnsafeCommands: c.o.UnsafeCommands}
	if !c.o.ProductionTimeouts && c.o.Binary == "" && !isBenchmark(c.t) {
		o.Env = []string{"KVCTRL_RAFT_MULTIPLIER=5"}
	}
	if c.o.DataDir != nil {
		o.DataDir = c.o.DataDir(len(c.replicas))
	}
	if c.net != nil {
		o.namespace, o.host = c.net.add()
		o.ports = Ports{REST: 9000, Pull: 8300, Reply: 8400, Heartbeat: 8082, Peer: 9400}
	}
	if c.o.balancer != nil {
		o.host, o.ports = c.o.balancer.replica(len(c.replicas))
	}
	r := newReplica(c.t, o)
	c.replicas = append(c.replicas, r)
	return r
}

// form starts all replicas, with the same flags on each.
func (c *Cluster) form() {
	c.t.Helper()
	flags := c.o.Args
	if len(c.replicas) > 1 {
		flags = append([]string{"--join", c.urls(), "--bootstrap-expect", strconv.Itoa(len(c.replicas))}, flags...)
	}
	for _, r := range c.replicas {
		r.opts.Args = flags
		r.launch()
	}
}

func (c *Cluster) urls() string {
	var urls []string
	for _, r := range c.replicas {
		urls = append(urls, r.URL(""))
	}
	return strings.Join(urls, ",")
}

// Replicas returns all replicas, running or not, in the order in which they were added.
func (c *Cluster) Replicas() []*Replica { return slices.Clone(c.replicas) }

// Host returns the address at which replicas can reach the test's listeners.
func (c *Cluster) Host() string {
	if c.net != nil {
		return c.net.host()
	}
	return loopback
}

// Await waits until every running replica is ready and all agree on the leader, which it
// returns. From then on, these replicas are live.
func (c *Cluster) Await() *Replica {
	c.t.Helper()
	leader, err := c.await(formTimeout)
	if err != nil {
		c.t.Fatal(err)
	}
	return leader
}

func (c *Cluster) await(timeout time.Duration) (leader *Replica, err error) {
	deadline := time.Now().Add(timeout)
	running := c.Running()
	for _, r := range running {
		if err := r.awaitReady(); err != nil {
			return nil, err
		}
	}
	err = Poll(time.Until(deadline), func() (err error) {
		leader, err = c.agreedLeader(running)
		return err
	})
	return leader, err
}

// agreedLeader returns the leader on which the replicas agree, which must be one of them.
func (c *Cluster) agreedLeader(replicas []*Replica) (leader *Replica, err error) {
	if len(replicas) == 0 {
		return nil, errors.New("no replica is running")
	}
	var name string
	for i, r := range replicas {
		s, err := c.Status(r)
		if err != nil {
			return nil, err
		}
		switch {
		case s.Leader.NodeID == "":
			return nil, fmt.Errorf("replica %s has no leader", s.NodeID)
		case i > 0 && s.Leader.NodeID != name:
			return nil, fmt.Errorf("replica %s reports the leader %s, others report %s", s.NodeID, s.Leader.NodeID,
				name)
		}
		name = s.Leader.NodeID
		if s.NodeID == name && s.Role == "leader" {
			leader = r
		}
	}
	if leader == nil {
		return nil, fmt.Errorf("the leader %s is not among the %d replicas, or does not consider itself the leader",
			name,
			len(replicas))
	}
	return leader, nil
}

// Running returns the replicas whose processes are running and not paused.
func (c *Cluster) Running() []*Replica {
	return c.filter(func(r *Replica) bool {
		if !r.Running() {
			return false
		}
		stopped, err := isStopped(r.Pid())
		return err == nil && !stopped
	})
}

// Live returns the replicas that are expected to respond.
func (c *Cluster) Live() []*Replica {
	return c.filter(func(r *Replica) bool { _, live := r.Epoch(); return live })
}

// Followers returns the live replicas other than the leader.
func (c *Cluster) Followers() []*Replica {
	c.t.Helper()
	_, others := c.Roles()
	return others
}

// LeaderLast returns the live replicas in the order of a rolling restart.
func (c *Cluster) LeaderLast() []*Replica {
	c.t.Helper()
	leader, others := c.Roles()
	return append(others, leader)
}

// Roles returns the leader, as Leader does, and the other live replicas.
func (c *Cluster) Roles() (leader *Replica, others []*Replica) {
	c.t.Helper()
	leader = c.Leader()
	return leader, c.filter(func(r *Replica) bool { _, live := r.Epoch(); return live && r != leader })
}

func (c *Cluster) filter(match func(*Replica) bool) (out []*Replica) {
	for _, r := range c.replicas {
		if match(r) {
			out = append(out, r)
		}
	}
	return out
}

// Leader waits until the live replicas agree on the leader, and returns it.
func (c *Cluster) Leader() *Replica {
	c.t.Helper()
	var leader *Replica
	Eventually(c.t, formTimeout, "a leader", func() (err error) {
		leader, err = c.agreedLeader(c.Live())
		return err
	})
	return leader
}

// Replace kills a replica, deletes its data and starts it again, empty, on the same
// addresses. It returns when the replica has joined the cluster.
func (c *Cluster) Replace(r *Replica) {
	c.t.Helper()
	r.Kill()
	if err := os.RemoveAll(r.DataDir); err != nil {
		c.t.Fatal(err)
	}
	r.Restart()
}

// Add starts another replica, which joins the cluster, and returns when it is ready. args
// are additional flags of serve for this replica only.
func (c *Cluster) Add(args ...string) *Replica {
	c.t.Helper()
	join := c.urls()
	r := c.newReplica()
	r.opts.Args = slices.Concat([]string{"--join", join}, c.o.Args, args)
	r.launch()
	r.AwaitReady()
	return r
}

// Forget stops tracking a replica that has left the cluster and exited.
func (c *Cluster) Forget(r *Replica) {
	c.replicas = slices.DeleteFunc(c.replicas, func(other *Replica) bool { return other == r })
}

// Cut drops everything that one replica sends to another, in this direction only.
func (c *Cluster) Cut(from, to *Replica) {
	c.t.Helper()
	c.net.drop(c.indexOf(from), c.indexOf(to))
}

// Isolate cuts a replica off from all others, in both directions. Clients and workers still
// reach it.
func (c *Cluster) Isolate(r *Replica) {
	c.t.Helper()
	for _, other := range c.replicas {
		if other != r {
			c.Cut(r, other)
			c.Cut(other, r)
		}
	}
}

// Heal undoes every Cut.
func (c *Cluster) Heal() {
	c.t.Helper()
	c.net.heal()
}

// indexOf returns a replica's index in Replicas.
func (c *Cluster) indexOf(r *Replica) int {
	i := slices.Index(c.replicas, r)
	if i < 0 {
		c.t.Fatalf("bug: the replica on %s is not in this cluster", r.PeerAddr())
	}
	return i
}
