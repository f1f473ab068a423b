package e2e

import (
	"net/http"
	"strings"
	"testing"
)

func TestStatus_ReportsALeaderThatKeepsChanging(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{})
	for range 6 { // two rolling restarts, each of which hits the leader every time
		leader := c.Leader()
		leader.Kill()
		leader.Restart()
		c.Await()
		for _, r := range c.Replicas() {
			if status := text(t, r, "/admin/status"); strings.Contains(status, "leader_unstable") {
				t.Fatalf("got %s during a rolling restart", status)
			}
		}
	}
	for range 6 {
		leader, followers := c.Roles()
		c.mustPost(leader, http.StatusOK, "/admin/transfer", map[string]any{"node_id": c.nodeID(followers[0])})
		c.Await()
	}
	awaitCLI(t, c.urls(), 1, []string{"the leader keeps changing", "--raft-multiplier"}, "status", "--strict")
}
