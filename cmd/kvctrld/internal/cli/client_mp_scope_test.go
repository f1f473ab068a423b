package cli

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

func TestMPCommands_SayThatTheyDoNotCoverEngines(t *testing.T) {
	const onlyEngines, both, onlyServers = `,"workers":1`, `,"workers":1,"servers":1`, `,"servers":1`
	for _, tt := range []struct {
		fleet      string // fields of the replica's status
		command    string
		wantAdvice string // part of the warning; "" for no warning
	}{
		{fleet: onlyEngines, command: "pin --tokens 0..255 --model m", wantAdvice: "kvctrld pin INSTANCE"},
		{fleet: onlyEngines, command: "storage", wantAdvice: "kvctrld instances"},
		{fleet: onlyEngines, command: "prefetch vllm-0 --tokens 0..255", wantAdvice: "kvctrld move"},
		{fleet: onlyEngines, command: "pin vllm-0 --tokens 0..255"},
		{fleet: both, command: "pin --tokens 0..255 --model m --ranks 1", wantAdvice: "kvctrld pin INSTANCE"},
		{fleet: both, command: "purge --model m --dry-run", wantAdvice: "kvctrld clear INSTANCE"},
		{fleet: both, command: "unpin --id p", wantAdvice: "kvctrld unpin INSTANCE"},
		{fleet: both, command: "quota tenant 1GiB", wantAdvice: "max_local_cpu_size"},
		{fleet: both, command: "storage"},
		{fleet: onlyServers, command: "pin --tokens 0..255"},
	} {
		replica := startCountingReplica(t, statusJSON("c", "n1", tt.fleet))
		_, _, stderr := kvctrld(append(strings.Fields(tt.command), "--addr", replica.URL)...)
		_, advice, warned := strings.Cut(stderr, "covers only MP servers")
		if warned != (tt.wantAdvice != "") || !strings.Contains(advice, tt.wantAdvice) {
			t.Errorf("%s with %s: got stderr %q, want the advice %q", tt.command, tt.fleet, stderr, tt.wantAdvice)
		}
	}
}

func TestControllerOnly_NoOutputMentionsMPServers(t *testing.T) {
	commandsByWorkerCount := map[int][]string{
		0: {"status", "status --verbose", "instances", "engines", "health", "pin --tokens 0..255", "pins"},
		1: {
			"status", "pin --tokens 0..255", "pin --tokens 0..255 --model m", "unpin --tokens 0..255", "storage",
			"quota", "purge --tenant t --yes", "chunk-size", "lookup --tokens 0..255 --model m", "pins --tenant t",
			"pins --model m", "pins a --tenant t",
		},
	}
	for workers, commands := range commandsByWorkerCount {
		url := startFakeReplica(t, 200, map[string]string{"/admin/status": fmt.Sprintf(`{"node_id":"n1",`+
			`"leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":9000},"workers":%d}`, workers)}).URL
		for _, command := range commands {
			_, stdout, stderr := kvctrld(append(strings.Fields(command), "--addr", url)...)
			if output := stdout + stderr; output == "" || strings.Contains(output, "MP") ||
				strings.Contains(output, "coordinator") {
				t.Errorf("%s with %d workers: got %q, want a message about engines only", command, workers, output)
			}
		}
	}
}

// A router's API token cannot read the status, and so cannot discover the controller's port. A lookup that is sent to
// the coordinator's default port therefore tries the controller's default port, if that knows the token too.
func TestLookup_RoutersTokenFindsEnginesFromTheCoordinatorsDefaultPort(t *testing.T) {
	// start starts a port that serves the given paths, and refuses all others with statusCode.
	start := func(statusCode int, responses map[string]string) (url string, port int) {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			response, isAllowed := responses[r.URL.Path]
			if !isAllowed {
				w.WriteHeader(statusCode)
				response = `{"detail":"refused"}`
			}
			fmt.Fprint(w, response)
		}))
		t.Cleanup(server.Close)
		port, _ = strconv.Atoi(portOf(server.URL))
		return server.URL, port
	}
	hit := map[string]string{"/lookup": `{"layout_info":{"vllm-a":["LocalCPUBackend",256]}}`}
	url, servers := start(http.StatusForbidden, map[string]string{"/healthz": `{"status":"healthy"}`})
	_, sameCluster := start(http.StatusForbidden, hit)     // It knows the token.
	_, otherCluster := start(http.StatusUnauthorized, hit) // It does not.

	defer func(ports replica.Ports) { defaultPorts = ports }(defaultPorts)
	for ports, wantHit := range map[replica.Ports]bool{
		{Engines: sameCluster, Servers: servers}:  true,
		{Engines: otherCluster, Servers: servers}: false,
		{Engines: sameCluster, Servers: 1}:        false, // --addr is not the coordinator's default port.
	} {
		defaultPorts = ports
		code, stdout, stderr := kvctrld("lookup", "--tokens", "0..255", "--addr", url)
		hasHit := strings.Contains(stdout, "vllm-a")
		succeeded := code == 0 && stderr == ""
		if hasHit != wantHit || succeeded != wantHit {
			t.Errorf("with %+v: got exit code %d, %q and %q, want a hit: %t", ports, code, stdout, stderr, wantHit)
		}
	}
}
