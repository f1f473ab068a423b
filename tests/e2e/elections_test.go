package e2e

import (
	"net/http"
	"slices"
	"strings"
	"testing"
)

func TestStatus_ReportsALeaderThatKeepsChanging(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{})
	var waiting []*Replica
	for range 6 { // two rolling restarts, which take the leader next whenever they can
		if len(waiting) == 0 {
			waiting = c.Replicas()
		}
		next := max(slices.Index(waiting, c.Leader()), 0)
		waiting[next].Kill()
		waiting[next].Restart()
		waiting = slices.Delete(waiting, next, next+1)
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
