package coordinator

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
	"github.com/kvctrl/kvctrl/registry"
)

const checkInterval = 10 * time.Second

// deleteCounter stands in for the MP servers, and counts the deletes that reach them.
type deleteCounter struct{ atomic.Int64 }

func (c *deleteCounter) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Method == http.MethodDelete {
		c.Add(1)
	}
	body := io.NopCloser(strings.NewReader(`{"deleted":1,"skipped":0,"ok":true}`))
	return &http.Response{StatusCode: http.StatusOK, Body: body}, nil
}

// testReplica is a Raft node with its coordinator plane.
type testReplica struct {
	node      *cluster.Node
	directory *directory.Directory
	rest      http.Handler
}

func (r *testReplica) send(method, path, body string) *httptest.ResponseRecorder {
	request, response := httptest.NewRequest(method, path, strings.NewReader(body)), httptest.NewRecorder()
	request.Header.Set("Content-Type", "application/json")
	r.rest.ServeHTTP(response, request)
	return response
}

// startPair starts a cluster of two replicas, in which no majority can settle a disagreement.
func startPair(t *testing.T, servers http.RoundTripper) (leader, follower *testReplica) {
	network := memnet.New(1)
	replicas := map[string]*testReplica{"n1": {node: cluster.New()}, "n2": {node: cluster.New()}}
	discover := func(_ context.Context, url string) (cluster.Identity, error) {
		return replicas[strings.TrimPrefix(url, "http://")].node.Identity(), nil
	}
	t.Cleanup(func() { time.Sleep(time.Minute) }) // Raft's last timers must fire before the bubble ends.
	for id, r := range replicas {
		r.directory = &directory.Directory{}
		state := fsm.New(fsm.Options{Planes: []fsm.Plane{mpfsm.Plane{Directory: r.directory}}})
		r.directory.Level = func() int { return state.Registry().Level() }
		p, err := New(Options{Node: r.node, State: state, Directory: r.directory, Logger: hclog.NewNullLogger(),
			Simulation: &Simulation{Transport: servers}})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(p.Close)
		parts, err := p.Assemble(api.Options{})
		if err != nil {
			t.Fatal(err)
		}
		r.rest = parts.REST.Handler()
		err = r.node.Start(t.Context(), cluster.Options{
			DataDir: testutil.MemoryDir(t), NodeID: id, PeerAddr: id + ":9400", URL: "http://" + id,
			Network: network.Host(id),
			Join:    []string{"http://n1", "http://n2"}, BootstrapExpect: 2, Discover: discover, MinFreeBytes: -1,
			FSM:         state,
			FormatLevel: registry.NewestLevel, CheckInterval: checkInterval,
			LeaderTasks: parts.LeaderTasks, PeerHandlers: parts.PeerHandlers,
			CommitTimeout: 50 * time.Millisecond, OnFatal: func(err error) { t.Error(err) },
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = r.node.Close(context.Background()) })
	}
	time.Sleep(20 * time.Second)
	if replicas["n1"].node.IsLeader() {
		return replicas["n1"], replicas["n2"]
	}
	return replicas["n2"], replicas["n1"]
}

func TestPlane_WithholdsDeletesDuringADispute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var deletes deleteCounter
		leader, follower := startPair(t, &deletes)
		leader.send("PUT", "/config/chunk-size", `{"chunk_size":2}`)
		leader.send("POST", "/instances", `{"instance_id":"a","ip":"192.0.2.1","http_port":8080}`)
		const prompt = `{"instance_id":"a","model_name":"m","world_size":1,"token_ids":[1,2]}`

		response := leader.send("POST", "/cache/delete", prompt)
		if response.Code != http.StatusOK || deletes.Load() != 1 {
			t.Fatalf("while the replicas agree: got %d %s and %d deletes, want 200 and 1", response.Code,
				response.Body, deletes.Load())
		}

		synctest.Wait()
		follower.directory.SetQuota("tenant", 1) // This bypasses the log, as a bug in Apply would.
		time.Sleep(3 * checkInterval)
		response = leader.send("POST", "/cache/delete", prompt)
		if !strings.Contains(response.Body.String(), statecheck.ErrUncertain.Error()) || deletes.Load() != 1 {
			t.Errorf("during the dispute: got %d %s and %d deletes, want a refusal and no second delete",
				response.Code, response.Body, deletes.Load())
		}
	})
}
