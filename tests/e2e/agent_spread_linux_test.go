package e2e

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// A rolling restart drives the agents away from each replica in turn, which leaves none at the last one.
func TestAgent_SpreadAfterARollingRestart(t *testing.T) {
	testutil.SkipUnlessLong(t)
	// Agents pick replicas at random. The chance that all 32 avoid the same one is below 1 in 100,000.
	const agents = 32
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "3600"}})
	var nodes []*reportingNode
	for i := range agents {
		nodes = append(nodes, startReportingNode(t, fmt.Sprint("mp-", i), "", c.urls()))
	}
	reportOnce := func() {
		for _, n := range nodes {
			n.serve(t)
		}
		for _, n := range nodes {
			n.agent.awaitMetric("kvctrl_relay_waiting 0")
		}
	}
	for _, r := range c.LeaderLast() {
		r.Terminate()
		reportOnce()
		r.Restart()
		c.Await()
		mustPostText(t, r.URL("/events"), `{"batches":[]}`) // The series below exists only after a request.
	}

	const reports = `kvctrl_http_requests_total{method="POST",route="/events",status="200"}`
	Eventually(t, time.Minute+formTimeout, "the return of the agents", func() error {
		var received []float64
		for _, r := range c.Replicas() {
			received = append(received, metricOf(t, r, reports))
		}
		reportOnce()
		for i, r := range c.Replicas() {
			received[i] = metricOf(t, r, reports) - received[i]
		}
		if slices.Min(received) == 0 {
			return fmt.Errorf("the replicas got %v reports, want some at each", received)
		}
		return nil
	})
}
