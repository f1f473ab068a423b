package httpapi

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

const joinN3 = `{"node_id":"n3","peer_addr":"10.0.0.3:9400","url":"http://n3:9000"}`

func TestJoin(t *testing.T) {
	r := newRig(t)
	var got cluster.JoinRequest
	r.node.join = func(_ context.Context, req cluster.JoinRequest) (cluster.JoinResult, error) {
		got = req
		return cluster.JoinResult{NodeID: req.NodeID, PeerAddr: req.PeerAddr, URL: req.URL, Changed: true}, nil
	}
	const response = `{"node_id":"n3","peer_addr":"10.0.0.3:9400","url":"http://n3:9000","voter":false,"changed":true}`
	for _, tt := range []struct {
		name, body string
		wantVoter  bool
	}{
		{"voter by default", joinN3, true},
		{"voter is null", `{"node_id":"n3","peer_addr":"10.0.0.3:9400","url":"http://n3:9000","voter":null}`, true},
		{"non-voter", `{"node_id":"n3","peer_addr":"10.0.0.3:9400","url":"http://n3:9000","voter":"no"}`, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			want(t, r.post("/admin/join", tt.body), 200, response)
			wantEqual(t, "join request", got, cluster.JoinRequest{
				NodeID: "n3", PeerAddr: "10.0.0.3:9400", URL: "http://n3:9000", Voter: tt.wantVoter})
		})
	}
	t.Run("without a URL", func(t *testing.T) {
		wantResponse(t, r.post("/admin/join", `{"node_id":"n3","peer_addr":"10.0.0.3:9400"}`), 200)
		wantEqual(t, "URL", got.URL, "")
	})
}

func TestJoin_RejectsInvalidRequests(t *testing.T) {
	r := newRig(t)
	r.node.join = func(context.Context, cluster.JoinRequest) (cluster.JoinResult, error) {
		t.Error("got a call of Join, want none for an invalid request")
		return cluster.JoinResult{}, nil
	}
	for _, tt := range []struct{ name, body, wantBody string }{
		{"empty body", ``, `{"type":"missing","loc":["body"]`},
		{"no peer address", `{"node_id":"n3"}`, `{"type":"missing","loc":["body","peer_addr"]`},
		{"no node ID", `{}`, `{"type":"missing","loc":["body","node_id"],"msg":"Field required"`},
		{"space in the node ID",
			`{"node_id":"n 3","peer_addr":"10.0.0.3:9400","url":"http://n3:9000"}`,
			`{"type":"string_pattern_mismatch","loc":["body","node_id"],` +
				`"msg":"String should match pattern '^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$'",` +
				`"input":"n 3","ctx":{"pattern":"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$"}}`},
		{"no port", `{"node_id":"n3","peer_addr":"10.0.0.3","url":"http://n3:9000"}`, `"loc":["body","peer_addr"]`},
		{"no scheme", `{"node_id":"n3","peer_addr":"10.0.0.3:1","url":"n3:9000"}`, `"loc":["body","url"]`},
		{"voter is a number", `{"node_id":"n3","peer_addr":"10.0.0.3:1","url":"http://n3:9000","voter":5}`,
			`"bool_parsing","loc":["body","voter"]`},
		{"peer address too long",
			`{"node_id":"n3","peer_addr":"` + strings.Repeat("x", 5000) + `:1","url":"http://n3:9000"}`,
			`"string_too_long","loc":["body","peer_addr"]`},
	} {
		t.Run(tt.name, func(t *testing.T) { wantResponse(t, r.post("/admin/join", tt.body), 422, tt.wantBody) })
	}
	wantResponse(t, r.post("/admin/join?timeout=0", joinN3), 422)
}

func TestLeave(t *testing.T) {
	r := newRig(t)
	var got string
	r.node.leave = func(_ context.Context, node string, force bool) error {
		got = fmt.Sprintf("%s force=%t", node, force)
		return nil
	}
	want(t, r.post("/admin/leave", `{"node_id":"n3"}`), 200, `{"node_id":"n3"}`)
	wantEqual(t, "call of Leave", got, "n3 force=false")
	want(t, r.post("/admin/leave", `{"node_id":"n3","force":true}`), 200, `{"node_id":"n3"}`)
	wantEqual(t, "call of Leave", got, "n3 force=true")
	wantResponse(t, r.post("/admin/leave", `{"node_id":"n3","force":"perhaps"}`), 422)
	wantResponse(t, r.post("/admin/leave", `{"node_id":"`+strings.Repeat("n", 65)+`"}`), 422)
}

func TestTransfer(t *testing.T) {
	const n1, n2 = `{"leader":{"node_id":"n1","url":"http://n1"}}`, `{"leader":{"node_id":"n2","url":"http://n2"}}`
	for _, tt := range []struct {
		name, body string
		err        error
		wantStatus int
		wantBody   string
	}{
		{"to the current leader", `{"node_id":"n1"}`, nil, 200, n1},
		{"empty body", ``, nil, 200, n2},
		{"no target", `{}`, nil, 200, n2},
		{"null target", `{"node_id":null}`, nil, 200, n2},
		{"unknown target", `{"node_id":"n9"}`, nil, 404, `"code":"unknown_node"`},
		{"body is not an object", `[]`, nil, 422, `"loc":["body"]`},
		{"to a non-voter", `{"node_id":"n2"}`, fmt.Errorf("n2: %w", cluster.ErrNotVoter), 409,
			`{"detail":"n2: not a voting member","code":"not_voter"}`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newRig(t)
			leader := cluster.Leader{NodeID: "n1", URL: "http://n1"}
			r.node.place = func() (bool, cluster.Leader) { return leader.NodeID == "n1", leader }
			r.node.status.Nodes = []cluster.NodeStatus{{NodeID: "n1"}, {NodeID: "n2"}}
			r.node.transfer = func(_ context.Context, node string) error {
				if tt.err == nil && node != "n1" {
					leader = cluster.Leader{NodeID: "n2", URL: "http://n2"}
				}
				return tt.err
			}
			wantResponse(t, r.post("/admin/transfer", tt.body), tt.wantStatus, tt.wantBody)
		})
	}
}

func TestMembership_ErrorsAreTheSameOnEveryReplica(t *testing.T) {
	for _, tt := range []struct {
		err        error
		wantStatus int
		wantCode   string
	}{
		{cluster.ErrUnknownNode, 404, "unknown_node"},
		{cluster.ErrQuorum, 409, "quorum"},
		{cluster.ErrConflict, 409, "conflict"},
		{cluster.ErrUnreachable, 409, "peer_unreachable"},
		{cluster.ErrRemoved, 409, "removed"},
		{cluster.ErrForming, 503, "not_ready"},
		{cluster.ErrBusy, 503, "busy"},
	} {
		runInVirtualTime(t, tt.wantCode, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			leader, follower := c.rigs[0], c.rigs[1]
			leader.node.leave = func(context.Context, string, bool) error {
				return fmt.Errorf("leave of n3: %w", tt.err)
			}
			w := leader.post("/admin/leave", `{"node_id":"n3"}`)
			wantResponse(t, w, tt.wantStatus, `"code":"`+tt.wantCode+`"`)
			wantSameResponse(t, follower.post("/admin/leave", `{"node_id":"n3"}`), w)
		})
	}
}

// TestMembership_LostResponse tests which changes a follower retries after it has lost the leader's response.
func TestMembership_LostResponse(t *testing.T) {
	for _, tt := range []struct {
		name         string
		target, body string
		wantStatus   int
		wantBody     string
		wantAttempts int
	}{
		{"join is retried", "/admin/join", joinN3, 200, `"node_id":"n3"`, 2},
		{"retried leave finds the node gone", "/admin/leave", `{"node_id":"n3"}`, 200, `{"node_id":"n3"}`, 2},
		{"transfer to a given node is retried",
			"/admin/transfer", `{"node_id":"n1"}`, 200, `{"leader":{"node_id":"n1"`, 2},
		{"leader change confirms a transfer", "/admin/transfer", ``, 200, `{"leader":{"node_id":"n1"`, 1},
		{"transfer to any node is not retried",
			"/admin/transfer", `{"node_id":null}`, 503, `"code":"unknown_outcome"`, 1},
	} {
		runInVirtualTime(t, tt.name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			n0 := c.rigs[0].node
			n0.status.Nodes = []cluster.NodeStatus{{NodeID: "n1"}, {NodeID: "n0"}}
			attempts := 0
			n0.join = func(_ context.Context, r cluster.JoinRequest) (cluster.JoinResult, error) {
				attempts++
				return cluster.JoinResult{NodeID: r.NodeID, Changed: attempts == 1}, nil
			}
			n0.leave = func(context.Context, string, bool) error {
				attempts++
				if attempts > 1 {
					return cluster.ErrUnknownNode
				}
				return nil
			}
			n0.transfer = func(_ context.Context, node string) error {
				attempts++
				if attempts > 1 || tt.body == "" {
					c.leader.Store(1)
				}
				return nil
			}
			first := true
			c.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
				resp, err := c.sendTo(0, req)
				if first {
					first = false
					return nil, io.ErrUnexpectedEOF
				}
				return resp, err
			})
			w := c.rigs[1].post(tt.target, tt.body)
			wantResponse(t, w, tt.wantStatus, tt.wantBody)
			wantEqual(t, "attempts", attempts, tt.wantAttempts)
		})
	}
}

func TestLeave_UnknownNode(t *testing.T) {
	c := newFakeCluster(t, 2)
	c.rigs[0].node.leave = func(context.Context, string, bool) error { return cluster.ErrUnknownNode }
	wantResponse(t, c.rigs[0].post("/admin/leave", `{"node_id":"n3"}`), 404)
	wantResponse(t, c.rigs[1].post("/admin/leave", `{"node_id":"n3"}`), 404)
}

func TestReadyz_FailsWhileNotReadyOrStopping(t *testing.T) {
	r := newRig(t)
	for _, err := range []error{
		fmt.Errorf("%w: 2 of 3 replicas are there", cluster.ErrForming),
		errors.New(`catching up with leader "n2": applied index 5 of 9`),
	} {
		r.node.ready = err
		w := r.get("/readyz")
		wantResponse(t, w, 503, `"code":"not_ready"`)
		wantHeader(t, w, "Retry-After", "1")
	}
	r.node.ready = nil
	r.s.StopReady()
	wantResponse(t, r.get("/readyz"), 503, `"code":"stopping"`)
	wantResponse(t, r.get("/healthz"), 200)
	wantResponse(t, r.post("/lookup", `{"tokens":[1]}`), 200)
}

func TestJoin_TimeoutSaysWhereToFindTheOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.node.join = func(ctx context.Context, _ cluster.JoinRequest) (cluster.JoinResult, error) {
			<-ctx.Done()
			return cluster.JoinResult{}, ctx.Err()
		}
		start := time.Now()
		w := r.post("/admin/join?timeout=30s", joinN3)
		wantResponse(t, w, 504, "check GET /admin/status")
		wantElapsed(t, start, 45*time.Second, 0)
	})
}

// TestLeave_LeaderRemovesItself tests that the removal succeeds even if the leader stops before its proposal returns.
// In that case, ErrStopped does not mean that nothing has happened.
func TestLeave_LeaderRemovesItself(t *testing.T) {
	for receiver, name := range []string{"sent to the leader", "sent to a follower"} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			c.rigs[0].node.leave = func(context.Context, string, bool) error {
				c.leader.Store(1)
				return fmt.Errorf("leave of node %q: %w: %w", "n0", cluster.ErrUnknownOutcome, cluster.ErrStopped)
			}
			c.rigs[1].node.leave = func(context.Context, string, bool) error { return cluster.ErrUnknownNode }
			want(t, c.rigs[receiver].post("/admin/leave", `{"node_id":"n0"}`), 200, `{"node_id":"n0"}`)
		})
	}
}
