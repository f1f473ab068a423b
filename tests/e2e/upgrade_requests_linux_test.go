package e2e

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// These tests stand where users do: behind the load balancer, with clients that never retry.

// rollForward upgrades a cluster of the previous release at its format level, and calls settle after each restart.
func rollForward(t *testing.T, c *Cluster, settle func()) {
	for _, r := range c.LeaderLast() {
		c.restartWith(r, Binary(t), holdAt(previousLevel))
		settle()
	}
}

// rollBack restarts each replica with the previous release, and calls settle after each restart.
func rollBack(t *testing.T, c *Cluster, settle func()) {
	for _, r := range c.LeaderLast() {
		c.restartWith(r, Released(t, previousRelease), nil)
		settle()
	}
}

// repeatQuery posts a query until stop is called, and fails the test unless each one succeeds.
func repeatQuery(t *testing.T, url, body string) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		n := 0
		for ; tick(ctx, storeInterval); n++ {
			if status, response := doRequest(t, http.MethodPost, url, body); status != http.StatusOK {
				t.Errorf("POST %s: got %d %s, want 200", url, status, response)
			}
		}
		t.Logf("%d requests to %s", n, url)
	})
	return func() {
		cancel()
		running.Wait()
	}
}

func TestUpgrade_ControllerBehindTheBalancer(t *testing.T) {
	testutil.SkipUnlessLong(t)
	HAProxy(t)
	o := BalancerNetwork(t)
	o.Strict = true // Relaxed health checks would miss a shutdown.
	c := StartCluster(t, 3, ClusterOptions{balancer: &o, Binary: Released(t, previousRelease),
		Args: []string{"--monitor-port", "0", "--advertise-host", o.Host}})
	c.awaitLevel(previousLevel)
	lb := StartBalancer(t, o)
	awaitReplicas := func() {
		for i := range o.Replicas {
			lb.AwaitState("workers", fmt.Sprintf("kv-%d", i+1), "UP")
		}
	}
	awaitReplicas()
	load := startBalancerLoad(t, lb)
	stop := load.run()
	defer stop()
	load.awaitCommands()
	defer repeatQuery(t, lb.URL("/lookup"), `{"tokens":[1,2,3]}`)()

	settle := func() {
		awaitReplicas()
		load.awaitCommands()
	}
	rollForward(t, c, settle)
	upgrade := load.takeResults()
	rollBack(t, c, settle)
	stop()
	rollback := load.takeResults()
	t.Logf("commands: %v in the upgrade, %v in the rollback", upgrade, rollback)

	for name, results := range map[string]map[string]int{"upgrade": upgrade, "rollback": rollback} {
		for code, n := range results {
			if code != "ok" {
				t.Errorf("%d commands have failed with %s during the %s", n, code, name)
			}
		}
	}
}

// takeResults returns the number of commands that have ended with each code since the last call.
func (l *balancerLoad) takeResults() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	results := l.commands
	l.commands = map[string]int{}
	return results
}

// Agents of both releases keep reporting, with and without the load balancer.
func TestUpgrade_CoordinatorBehindTheBalancer(t *testing.T) {
	testutil.SkipUnlessLong(t)
	old, o := Released(t, previousRelease), BalancerNetwork(t)
	c := StartCluster(t, 3, ClusterOptions{balancer: &o, Binary: old, Coordinator: true,
		Args: []string{"--instance-timeout", "3600"}})
	c.awaitLevel(previousLevel)
	proxy := startCoordinatorBalancer(t, o, o.Ports.REST)
	nodes := []*reportingNode{
		startReportingNode(t, "new", "", c.urls()), startReportingNode(t, "new-proxied", "", proxy),
		startReportingNode(t, "old", old, c.urls()), startReportingNode(t, "old-proxied", old, proxy),
	}
	ctx, stop := context.WithCancel(t.Context())
	var traffic sync.WaitGroup
	defer traffic.Wait()
	defer stop()
	for _, n := range nodes {
		traffic.Go(func() {
			for tick(ctx, 200*time.Millisecond) {
				n.serve(t)
			}
		})
	}
	defer repeatQuery(t, proxy+"/directory/match", `{"model_name":"sim","world_size":8,"token_ids":[1,2,3]}`)()

	awaitEvents := func() {
		for _, n := range nodes {
			n.wantEveryEvent(t, c.Leader())
		}
	}
	rollForward(t, c, awaitEvents)
	rollBack(t, c, awaitEvents)
	stop()
	traffic.Wait()
	awaitEvents()
}

// wantEveryEvent waits until a replica has every batch that the server has sent so far.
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
