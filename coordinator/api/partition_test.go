package api

import (
	"net/http"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

func TestPartition_ReplicaSendsMPServersElsewhereWithoutDroppingEvents(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		leader, followers := c.leaderAndFollowers()
		isolated := followers[0]
		registered := leader.send(t, "POST", "/instances", server1)
		isolated.waitForIndex(t, registered)
		c.net.Partition([]string{isolated.node.NodeID()}, []string{leader.node.NodeID(), followers[1].node.NodeID()})
		time.Sleep(10 * time.Second) // virtual time

		want(t, followers[1].send(t, "GET", "/servingz", ""), 200, `{"status":"serving"}`)
		want(t, followers[1].send(t, "PUT", "/instances/mp-1/heartbeat", ""), 200, "")
		for _, tt := range []struct {
			method, path, body string
			headers            []string
			status             int
		}{
			{method: "GET", path: "/servingz", status: http.StatusServiceUnavailable},
			{method: "GET", path: "/healthz", status: http.StatusOK},
			{method: "GET", path: "/instances", status: http.StatusOK},
			{method: "PUT", path: "/instances/mp-1/heartbeat", status: http.StatusServiceUnavailable},
			// A relay retries at another replica. An MP server never retries, so its events are buffered.
			{method: "POST", path: "/events", body: report("mp-1", 1), headers: []string{rest.HeaderCommit, "required"},
				status: http.StatusServiceUnavailable},
			{method: "POST", path: "/events", body: report("mp-1", 1), status: http.StatusOK},
		} {
			start := time.Now()
			got := isolated.send(t, tt.method, tt.path, tt.body, tt.headers...)
			if connection := got.Header().Get("Connection"); got.Code != tt.status || connection != "close" {
				t.Errorf("%s %s: got %d with Connection %q, want %d with close",
					tt.method, tt.path, got.Code, connection, tt.status)
			}
			if took := time.Since(start); took >= 2*time.Second {
				t.Errorf("%s %s: took %v, want less than the 2 s that an MP server waits", tt.method, tt.path, took)
			}
		}

		c.net.HealAll()
		c.waitReady()
		time.Sleep(5 * time.Second)
		want(t, isolated.send(t, "GET", "/servingz", ""), 200, "")
		want(t, isolated.send(t, "PUT", "/instances/mp-1/heartbeat", ""), 200, "")
		want(t, leader.send(t, "POST", "/events", report("mp-1", 1)), 200, `{"applied":0,"duplicates":1,"stale":0}`)
	})
}
