//go:build !nosim

package cluster_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

var replicaIDs = []string{"n1", "n2", "n3"}

// replicaSet routes HTTP requests to the current process of each replica.
type replicaSet struct {
	s *jobScenario
	// servers carries the requests to MP servers.
	servers http.RoundTripper
	// erases is true if the replicas erase their history after a purge.
	erases bool

	mu        sync.Mutex
	processes map[string]*replicaProcess // by replica ID
}

// replicaProcess is a process of a replica with its HTTP API.
type replicaProcess struct {
	cluster.SimProcess
	handler http.Handler
}

// startProcess is the cluster.SimApp of the scenario's replicas.
func (r *replicaSet) startProcess(p cluster.SimProcess) cluster.SimParts {
	toServers := roundTripFunc(func(req *http.Request) (*http.Response, error) {
		if p.Context.Err() != nil {
			return nil, errors.New("the replica has crashed")
		}
		return r.servers.RoundTrip(req)
	})
	handler, parts := r.buildCoordinator(p, toServers)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.processes[p.ID] = &replicaProcess{SimProcess: p, handler: handler}
	return parts
}

// buildCoordinator builds the coordinator plane of a replica, without its listener and the controller plane.
func (r *replicaSet) buildCoordinator(p cluster.SimProcess, toServers http.RoundTripper,
) (http.Handler, cluster.SimParts) {
	const tokenMemory = 1 << 20
	// The feed gives the prefix store the hash function with which it verifies parents.
	_, err := feed.New(feed.Options{
		Directory: p.Directory, HashAlgorithm: tokens.Blake3, TokenMemory: tokenMemory,
	})
	if err != nil {
		panic(err)
	}
	var dataDir string
	if r.erases {
		// A new process does not know of earlier erasures, and repeats the last one.
		dataDir = testutil.MemoryDir(r.s.t)
	}
	coordinator, err := coordinator.New(coordinator.Options{
		CheckInterval: 10 * time.Second, TokenMemory: tokenMemory,
		Eviction: servers.Eviction{Interval: 5 * time.Second, Ratio: 0.2, Watermark: 1},
		Node:     p.Node, State: p.State, Directory: p.Directory, DataDir: dataDir, Logger: p.Logger,
		Simulation: &coordinator.Simulation{Transport: toServers, DrainTimeout: time.Millisecond},
	})
	if err != nil {
		panic(err)
	}
	parts, err := coordinator.Assemble(api.Options{})
	if err != nil {
		panic(err)
	}
	parts.PeerHandlers["/rest/"] = parts.REST.PeerHandler() // in place of the controller's REST server
	return parts.REST.Handler(), cluster.SimParts{
		LeaderTasks:  parts.LeaderTasks,
		PeerHandlers: parts.PeerHandlers,
		Services:     parts.Serve,
	}
}

// running returns the process of a replica, or nil if the replica is down.
func (r *replicaSet) running(id string) *replicaProcess {
	r.mu.Lock()
	defer r.mu.Unlock()
	if p := r.processes[id]; p != nil && p.Context.Err() == nil {
		return p
	}
	return nil
}

// leader returns the process that leads in the newest term, or nil.
func (r *replicaSet) leader() *replicaProcess {
	var leader *replicaProcess
	for _, id := range replicaIDs {
		p := r.running(id)
		if p == nil || !p.Node.IsLeader() {
			continue
		}
		if leader == nil || p.Node.Term() > leader.Node.Term() {
			leader = p
		}
	}
	return leader
}

// RoundTrip delivers a request to the replica that its URL names. A crash breaks the requests in flight.
func (r *replicaSet) RoundTrip(req *http.Request) (*http.Response, error) {
	p := r.running(req.URL.Hostname())
	if p == nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
	}
	ctx, cancel := context.WithCancel(req.Context())
	defer cancel()
	defer context.AfterFunc(p.Context, cancel)()
	resp, err := simserver.HandlerTransport(p.handler).RoundTrip(req.WithContext(ctx))
	if p.Context.Err() != nil {
		return nil, syscall.ECONNRESET
	}
	return resp, err
}

// apiResponse is the outcome of a request to the coordinator.
type apiResponse struct {
	status int // 0 if the connection broke or timed out
	body   []byte
}

func (r apiResponse) ok() bool { return r.status/100 == 2 }

// retryable reports whether the request failed because of the cluster's state, and not because of its content.
func (r apiResponse) retryable() bool { return r.status == 0 || r.status >= 500 }

// outcomeUnknown reports whether a failed write may have been applied, or may still be applied.
func (r apiResponse) outcomeUnknown() bool {
	return r.retryable() && r.status != http.StatusServiceUnavailable
}

func (r apiResponse) String() string { return fmt.Sprintf("%d %s", r.status, bytes.TrimSpace(r.body)) }

// call sends one request to a random replica. If the response is a success, its body is decoded into result.
func (r *replicaSet) call(method, path string, body, result any) apiResponse {
	var content io.Reader
	if body != nil {
		encoded, err := json.Marshal(body)
		if err != nil {
			panic(err)
		}
		content = bytes.NewReader(encoded)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	id := replicaIDs[r.s.rand.IntN(len(replicaIDs))]
	req, err := http.NewRequestWithContext(ctx, method, "http://"+id+path, content)
	if err != nil {
		panic(err)
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := r.RoundTrip(req)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return apiResponse{status: http.StatusServiceUnavailable, body: []byte(err.Error())}
	}
	if err != nil {
		return apiResponse{body: []byte(err.Error())}
	}
	defer resp.Body.Close()
	response := apiResponse{status: resp.StatusCode}
	response.body, err = io.ReadAll(resp.Body)
	if err == nil && response.ok() && result != nil {
		err = json.Unmarshal(response.body, result)
	}
	if err != nil {
		r.s.violation("valid responses", "%s %s: %v in %s", method, path, err, response)
	}
	return response
}

// retry repeats an idempotent request until it has a definite outcome. ambiguous is true if an earlier attempt had an
// unknown outcome.
func (r *replicaSet) retry(method, path string, body, result any) (response apiResponse, ambiguous bool) {
	deadline := time.Now().Add(2 * time.Minute)
	for {
		response = r.call(method, path, body, result)
		// 502 is the definite failure of an MP server.
		if !response.retryable() || response.status == http.StatusBadGateway {
			return response, ambiguous
		}
		ambiguous = ambiguous || response.outcomeUnknown()
		if time.Now().After(deadline) {
			r.s.violation("availability", "%s %s has failed for two minutes, last with %s", method, path, response)
			return response, ambiguous
		}
		time.Sleep(r.s.duration(50*time.Millisecond, 400*time.Millisecond))
	}
}

// read sends a linearizable GET until it has a definite outcome.
func (r *replicaSet) read(path string, result any) apiResponse {
	response, _ := r.retry(http.MethodGet, path+"?consistency=linearizable", nil, result)
	return response
}

type roundTripFunc func(*http.Request) (*http.Response, error)

func (f roundTripFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
