package e2e

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// lastReleaseWithoutZstd is 0.8.0. Its agent queues gzip files, and its replicas call a compressed report invalid.
const lastReleaseWithoutZstd = "559673e7"

// reportingNode is an MP server with its agent.
type reportingNode struct {
	agent  *agentProcess
	server *simserver.Server
	random *rand.Rand
}

func startReportingNode(t *testing.T, id, binary, coordinator string) *reportingNode {
	n := &reportingNode{agent: newAgentProcess(t, coordinator), random: rand.New(rand.NewPCG(1, 2))}
	n.agent.binary = binary
	n.agent.start()
	n.server = startReporter(t, simserver.Options{ID: id, Coordinators: []string{n.agent.url}, Ranks: 8})
	return n
}

func (n *reportingNode) serve(t *testing.T) {
	n.server.Serve(randomPrompt(n.random, 2*tokensPerChunk))
	n.server.Report(t.Context())
}

// wantEveryEvent waits until a replica has every batch that the server has sent.
func (n *reportingNode) wantEveryEvent(t *testing.T, r *Replica) {
	t.Helper()
	sent := n.server.Stats()
	Eventually(t, formTimeout, "the events of "+n.server.ID(), func() error {
		if got := streamOf(t, r.URL(""), n.server.ID()); got.Last < sent.Batches || got.Gap || sent.Lost > 0 {
			return fmt.Errorf("got %+v and %d dropped events, want all %d batches", got, sent.Lost, sent.Batches)
		}
		return nil
	})
}

// Old and new agents, with and without HAProxy, keep reporting while the replicas are rolled back and upgraded again.
func TestAgent_LosesNothingInAMixedCluster(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	old, network := Released(t, lastReleaseWithoutZstd), BalancerNetwork(t)
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, balancer: &network,
		Args: []string{"--format-level", "7", "--instance-timeout", "3600"}})
	proxy := startCoordinatorBalancer(t, network, network.Ports.REST)
	nodes := []*reportingNode{
		startReportingNode(t, "new", "", c.urls()), startReportingNode(t, "new-proxied", "", proxy),
		startReportingNode(t, "old", old, c.urls()), startReportingNode(t, "old-proxied", old, proxy),
	}
	underTraffic := func(change func()) {
		var traffic sync.WaitGroup
		done := make(chan struct{})
		defer traffic.Wait()
		defer close(done)
		for _, n := range nodes {
			traffic.Go(func() {
				for {
					select {
					case <-done:
						n.serve(t)
						return
					case <-time.After(100 * time.Millisecond):
						n.serve(t)
					}
				}
			})
		}
		change()
	}
	for _, binary := range []string{old, Binary(t)} {
		for _, r := range c.LeaderLast() {
			underTraffic(func() {
				r.Terminate()
				r.Use(binary)
				r.Restart()
				c.Await()
			})
			placements := 0
			for _, n := range nodes {
				n.wantEveryEvent(t, r)
				placements += n.server.Stats().L1
			}
			awaitPlacements(t, r, placements)
		}
	}
	for _, n := range nodes[:2] {
		Eventually(t, time.Minute+formTimeout, "the return to compression", func() error {
			n.serve(t)
			if !strings.Contains(n.agent.log(), "sending compressed events again") {
				return fmt.Errorf("the agent of %s has not logged it", n.server.ID())
			}
			return nil
		})
		n.wantEveryEvent(t, c.Leader())
	}
}

// An agent is upgraded with a backlog, and rolled back once its queue is empty, as the manual says.
func TestAgent_UpgradeAndRollbackLoseNothing(t *testing.T) {
	testutil.SkipUnlessLong(t)
	t.Parallel()
	old := Released(t, lastReleaseWithoutZstd)
	r := Start(t, Options{Coordinator: true, Args: []string{"--instance-timeout", "3600"}})
	n := startReportingNode(t, "mp-0", old, r.URL(""))
	switchTo := func(binary string) {
		n.agent.stop()
		n.agent.binary = binary
		n.agent.start()
		n.serve(t)
	}
	r.Kill()
	n.serve(t)
	n.serve(t)
	switchTo(Binary(t))
	n.agent.awaitMetric("kvctrl_relay_waiting 3")
	r.Restart()
	n.agent.awaitMetric("kvctrl_relay_waiting 0")
	switchTo(old)
	n.wantEveryEvent(t, r)
	awaitPlacements(t, r, n.server.Stats().L1)
}
