package e2e

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"
)

// statusLimit allows for the probe intervals and grace periods of the checks, and for a busy machine.
const statusLimit = 90 * time.Second

func writeConfig(t *testing.T, path, format string, args ...any) {
	t.Helper()
	if err := os.WriteFile(path, fmt.Appendf(nil, format, args...), 0o600); err != nil {
		t.Fatal(err)
	}
}

// awaitProblems waits until a replica reports exactly the problems with the given codes. It ignores notices.
func awaitProblems(t *testing.T, r *Replica, want ...string) {
	t.Helper()
	slices.Sort(want)
	Eventually(t, statusLimit, fmt.Sprintf("the problems %q", want), func() error {
		time.Sleep(200 * time.Millisecond) // The checks take seconds, so faster polling only costs CPU time.
		_, body := doRequest(t, http.MethodGet, r.URL("/status"), "")
		var status struct {
			Problems []struct {
				Code   string
				Urgent bool
			}
		}
		if err := json.Unmarshal([]byte(body), &status); err != nil {
			return err
		}
		var got []string
		for _, p := range status.Problems {
			if p.Urgent {
				got = append(got, p.Code)
			}
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			return fmt.Errorf("got %q", got)
		}
		return nil
	})
}

func TestStatus_ReportsEachRoutingFaultOnAllReplicasUntilItIsFixed(t *testing.T) {
	t.Parallel()
	ports := FreePorts(t, 3)
	httpPort, engineEndpoint, routerEndpoint := ports, "tcp://"+addr(ports+1), "tcp://"+addr(ports+2)
	podMap, engineFile := filepath.Join(t.TempDir(), "map.yaml"), filepath.Join(t.TempDir(), "engines.yaml")
	writeConfig(t, podMap, "servers: {misspelled: {pods: [engine:8000]}}")
	writeConfig(t, engineFile, "pods: {engine:8000: {events: %q, model: m, server: mp-1}}", engineEndpoint)
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Args: []string{"--instance-timeout", "600",
		"--kv-events-map", podMap, "--kv-events-connect", routerEndpoint, "--vllm-events", engineFile}})
	first := c.Replicas()[0]
	for _, request := range []struct{ path, body string }{
		{"/instances", fmt.Sprintf(`{"instance_id":"mp-1","ip":%q,"http_port":%d}`, loopback, httpPort)},
		{"/events", fmt.Sprintf(`{"batches":[{"instance_id":"mp-1","incarnation":1,"seq":1,"event_type":"store",
			"tier":"l1","backend":"dram","entries":[{"size_bytes":1,"token_ids":[],"token_offset":-1,
			"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472}}]}]}`, 1)},
	} {
		Eventually(t, formTimeout, "POST "+request.path, func() error {
			status, body := doRequest(t, http.MethodPost, first.URL(request.path), request.body)
			if status != http.StatusOK {
				return fmt.Errorf("got %d %s, want 200", status, body)
			}
			return nil
		})
	}
	heartbeatURL := first.URL("/instances/mp-1/heartbeat")
	go func() { // Owner: the test's context.
		for t.Context().Err() == nil {
			request, _ := http.NewRequestWithContext(t.Context(), http.MethodPut, heartbeatURL, nil)
			if response, err := http.DefaultClient.Do(request); err == nil {
				response.Body.Close()
			}
			time.Sleep(500 * time.Millisecond)
		}
	}()

	for _, r := range c.Replicas() {
		awaitProblems(t, r, "http_port_unreachable", "no_token_ids", "server_without_pods", "router_unreachable",
			"engine_events_unreadable")
	}
	Eventually(t, formTimeout, "the closed port once, and the transfer mode", func() error {
		code, out, _ := runCLI(t, c.urls(), "status", "--strict")
		if code != 1 || strings.Count(out, "--http-host 0.0.0.0") != 1 || !strings.Contains(out, "engine_driven") {
			return fmt.Errorf("got exit code %d, want 1, and\n%s", code, out)
		}
		return nil
	})

	// Fix each fault: open the server's HTTP port, start the engine and the router, and correct the pod map.
	listener, err := net.Listen("tcp", addr(httpPort))
	if err != nil {
		t.Fatal(err)
	}
	httpServer := &http.Server{Handler: http.NotFoundHandler()}
	go func() { _ = httpServer.Serve(listener) }() // until Close
	defer httpServer.Close()
	engine, err := publishing(engineEndpoint) // The engine's own events also supply the token IDs.
	if err != nil {
		t.Fatal(err)
	}
	defer engine.close()
	router, err := engine.zctx.NewSocket(zmq.SUB)
	if err != nil {
		t.Fatal(err)
	}
	defer router.Close()
	if err := router.Bind(routerEndpoint); err != nil {
		t.Fatal(err)
	}
	writeConfig(t, podMap, "servers: {mp-1: {pods: [engine:8000]}}")

	for _, r := range c.Replicas() {
		awaitProblems(t, r)
	}
	awaitCLI(t, c.urls(), 0, []string{"vLLM engines: 1 of 1 connected"}, "status")
}

func TestStatus_ReportsThatKubernetesRefusesThePodList(t *testing.T) {
	t.Parallel()
	kubernetes := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, `{"code":403,"message":"pods is forbidden"}`, http.StatusForbidden)
	}))
	t.Cleanup(kubernetes.Close)
	podMap := filepath.Join(t.TempDir(), "map.yaml")
	writeConfig(t, podMap, "kubernetes: {selector: app=vllm, namespace: llm, api_server: %q}", kubernetes.URL)
	r := Start(t, Options{Coordinator: true, Args: []string{"--kv-events-map", podMap}})
	awaitProblems(t, r, "pod_list_failed")
	wantCLI(t, r.URL(""), 1, []string{"Kubernetes returned 403: pods is forbidden"}, "status", "--strict")

	writeConfig(t, podMap, "servers: [")
	awaitProblems(t, r, "pod_list_failed", "pod_map_invalid")
}

func TestStatus_ListsAFleetOfEnginesWithoutLMCache(t *testing.T) {
	t.Parallel()
	endpoint := "tcp://" + addr(FreePorts(t, 1))
	engine, err := publishing(endpoint)
	if err != nil {
		t.Fatal(err)
	}
	defer engine.close()
	engineFile := filepath.Join(t.TempDir(), "engines.yaml")
	writeConfig(t, engineFile, "pods: {engine:8000: {events: %q, model: m}}", endpoint)
	r := Start(t, Options{Coordinator: true, Args: []string{"--vllm-events", engineFile}})
	Eventually(t, statusLimit, "the engine's block", func() error {
		if err := engine.store(); err != nil {
			return err
		}
		if _, body := doRequest(t, http.MethodGet, r.URL("/admin/status"), ""); !strings.Contains(body, `"blocks":1`) {
			return fmt.Errorf("got %s, want one block", body)
		}
		return nil
	})
	wantCLI(t, r.URL(""), 0, []string{"vLLM engines: 1 of 1 connected", "KV events from vLLM engines: 1 block"},
		"status", "--strict", "--verbose")
	wantCLI(t, r.URL(""), 0, []string{"VLLM ENGINE", "engine:8000", "connected"}, "instances")

	writeConfig(t, engineFile, "pods: [")
	awaitProblems(t, r, "engine_file_invalid")
}
