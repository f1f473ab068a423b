package httpapi

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
)

func TestServingz_FailsOnlyIfAnotherReplicaWouldBeBetter(t *testing.T) {
	r := newRig(t)
	r.node.ready = errors.New("election in progress")
	for connectivity, statuses := range map[cluster.Connectivity]map[string]int{
		cluster.Connected:   {"/healthz": 200, "/servingz": 200, "/servingz?require_leader=true": 200},
		cluster.Leaderless:  {"/healthz": 200, "/servingz": 200, "/servingz?require_leader=true": 503},
		cluster.Partitioned: {"/healthz": 200, "/servingz": 503, "/servingz?require_leader=true": 503},
	} {
		r.node.connectivity.Store(int32(connectivity))
		for path, status := range statuses {
			if got := r.get(path); got.Code != status {
				t.Errorf("%s while %v: got %d %s, want %d", path, connectivity, got.Code, got.Body, status)
			}
		}
	}
	r.node.connectivity.Store(int32(cluster.Connected))
	wantResponse(t, r.get("/servingz?require_leader=perhaps"), 422)

	r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
		return cluster.Freshness{}, cluster.ErrStarting
	}
	wantResponse(t, r.get("/servingz"), 503)
	r.node.read = nil
	r.s.StopReady()
	wantResponse(t, r.get("/servingz"), 503)
}

func TestPartition_ServesTheRequestAndClosesKeptAliveConnections(t *testing.T) {
	for name, request := range map[string]string{
		"fast path": lookupRequest("", lookupBody(counting(0, 600), "")),
		"net/http":  health,
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t)
			r.serve()
			conn := dialTCP(t, r)
			reader := bufio.NewReader(conn)
			for _, connectivity := range []cluster.Connectivity{
				cluster.Connected, cluster.Leaderless, cluster.Partitioned,
			} {
				r.node.connectivity.Store(int32(connectivity))
				if _, err := io.WriteString(conn, request); err != nil {
					t.Fatal(err)
				}
				response, err := http.ReadResponse(reader, nil)
				if err != nil {
					t.Fatalf("while %v: %v", connectivity, err)
				}
				response.Body.Close()
				wantClose := connectivity == cluster.Partitioned
				if response.StatusCode != http.StatusOK || response.Close != wantClose {
					t.Errorf("while %v: got status %d and close=%t, want 200 and close=%t",
						connectivity, response.StatusCode, response.Close, wantClose)
				}
			}
			if _, err := io.ReadAll(reader); err != nil {
				t.Errorf("got %v, want the server to close the connection", err)
			}
		})
	}
}

func TestPartition_IsShownInStatusAndMetrics(t *testing.T) {
	r := newRig(t)
	r.node.status = cluster.Status{NodeID: "n1", Nodes: []cluster.NodeStatus{
		{NodeID: "n1", Voter: true, Reachable: new(true)},
		{NodeID: "n2", Voter: true, Reachable: new(false)},
		{NodeID: "n3", Voter: true, Reachable: new(false)},
	}}
	r.node.connectivity.Store(int32(cluster.Partitioned))
	status := r.get("/admin/status").Body.String()
	if !strings.Contains(status, `"partitioned"`) || strings.Contains(status, `"no_quorum"`) {
		t.Errorf("got %s, want the problem partitioned and not no_quorum", status)
	}
	wantMetrics(t, r, "kvctrl_raft_partitioned 1")
}
