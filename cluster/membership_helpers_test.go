package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// These mirror unexported constants of internal/members.
const (
	membershipTick   = time.Second      // interval of the membership loop
	joinListInterval = 30 * time.Second // how often a member searches --join for other clusters
	promoteLag       = 250              // a non-voter is promoted if it stays within this many entries
	promoteAfter     = 3 * time.Second  // for this long
)

// membershipTimeout bounds a membership change that is delayed by faults.
const membershipTimeout = 2 * time.Minute

// addEmpty adds a stopped replica with an empty disk and the given --bootstrap-expect and --join. With 0 and no hosts,
// it waits to be added by an operator.
func (c *simCluster) addEmpty(id string, bootstrapExpect int, join ...string) *simReplica {
	r := c.add(id)
	r.bootstrapExpect, r.join = bootstrapExpect, join
	return r
}

// addThreeEmpty adds three stopped replicas that are configured to bootstrap a cluster together.
func (c *simCluster) addThreeEmpty() (n1, n2, n3 *simReplica) {
	ids := []string{"n1", "n2", "n3"}
	return c.addEmpty("n1", 3, ids...), c.addEmpty("n2", 3, ids...), c.addEmpty("n3", 3, ids...)
}

// bootstrapThree starts three empty replicas, and waits until they have formed a cluster.
func (c *simCluster) bootstrapThree() (n1, n2, n3 *simReplica) {
	c.t.Helper()
	n1, n2, n3 = c.addThreeEmpty()
	c.startAll()
	c.waitMembers(n1, n2, n3)
	return n1, n2, n3
}

func joinRequest(r *simReplica) JoinRequest {
	return JoinRequest{NodeID: r.id, PeerAddr: r.addr(), URL: r.url(), Voter: true}
}

const notMember raft.ServerSuffrage = -1

// suffrageOf returns a member's suffrage in this node's latest configuration, or notMember.
func (n *simNode) suffrageOf(id string) raft.ServerSuffrage {
	if server, ok := members.Find(n.configuration(), id); ok {
		return server.Suffrage
	}
	return notMember
}

// waitMembers waits until the replicas satisfy checkMembers, and none is still bound to a bootstrap attempt.
func (c *simCluster) waitMembers(replicas ...*simReplica) {
	c.t.Helper()
	waitFor(c.t, "the membership is complete", func() error {
		var nodes []*Node
		for _, r := range replicas {
			if r.node() == nil {
				return fmt.Errorf("%s is down", r.id)
			}
			if attempt := r.disk.file(members.AttemptFile); attempt != "" {
				return fmt.Errorf("%s: got bootstrap attempt %s, want none", r.id, attempt)
			}
			nodes = append(nodes, r.node().Node)
		}
		return checkMembers(nodes)
	})
}

// checkMembers returns an error unless the nodes are ready and in the same cluster. On each of them, both the Raft
// configuration and the state machine must list exactly these nodes, as voters at their current addresses.
func checkMembers(nodes []*Node) error {
	for _, n := range nodes {
		if err := n.Ready(); err != nil {
			return fmt.Errorf("%s: %w", n.id, err)
		}
		if got, want := n.Identity().ClusterID, nodes[0].Identity().ClusterID; got != want {
			return fmt.Errorf("%s: got cluster ID %q, want %q", n.id, got, want)
		}
		servers, records := n.configuration().Servers, n.opts.FSM.Members()
		if len(servers) != len(nodes) || len(records) != len(nodes) {
			return fmt.Errorf("%s: got %d servers and %d records, want %d",
				n.id, len(servers), len(records), len(nodes))
		}
		for _, m := range nodes {
			addr := m.opts.PeerAddr
			server := raft.Server{Suffrage: raft.Voter, ID: raft.ServerID(m.id), Address: raft.ServerAddress(addr)}
			record := registry.Member{NodeID: m.id, PeerAddr: addr, URL: m.opts.URL, Voter: true}
			if !slices.Contains(servers, server) || !slices.Contains(records, record) {
				return fmt.Errorf("%s: got servers %v and records %v, want %v in both", n.id, servers, records, record)
			}
		}
	}
	return nil
}

// startProposing proposes fakeFSM commands in the background. stop returns the acknowledged ones.
func (c *simCluster) startProposing() (stop func() []string) {
	return c.proposeEvery(40*time.Millisecond, func(error) {})
}

// proposeEvery is like startProposing, with a given interval and a handler for failed proposals.
func (c *simCluster) proposeEvery(interval time.Duration, onError func(error)) (stop func() []string) {
	running, stopRunning := context.WithCancel(c.t.Context())
	result := make(chan []string, 1)
	go func() {
		var acked []string
		for i := 0; backoff.Sleep(running, interval); i++ {
			leader := c.leader()
			if leader == nil {
				continue
			}
			command := fmt.Sprintf("cmd:%d", i)
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			if _, err := leader.Propose(ctx, []byte(command)); err != nil {
				onError(err)
			} else if !leader.hasExited() {
				acked = append(acked, command)
			}
			cancel()
		}
		result <- acked
	}()
	return func() []string {
		stopRunning()
		return <-result
	}
}

// wantApplied checks that each replica eventually applies all the commands.
func (c *simCluster) wantApplied(commands []string, replicas ...*simReplica) {
	c.t.Helper()
	if len(commands) == 0 {
		c.t.Fatal("got no acknowledged commands, want some")
	}
	for _, r := range replicas {
		state := r.node().fake
		waitCommand(c.t, state, commands[len(commands)-1])
		if lost := except(commands, state.commands()...); len(lost) > 0 {
			c.t.Errorf("%s: got lost commands %q, want none", r.id, lost)
		}
	}
}
