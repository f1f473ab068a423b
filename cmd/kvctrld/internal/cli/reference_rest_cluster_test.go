package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// exampleCluster is a replica with simulated fleets, against which the examples of the REST reference run.
type exampleCluster struct {
	t *testing.T
	// ports maps the port numbers in the manual to those in use.
	ports map[int]int
	// port is the documented port to which requests go.
	port        int
	variables   map[string]string
	prompt      []int64 // 0..1023
	backup      []byte
	stopServers func()
}

// startExampleCluster starts the replica n1.
func startExampleCluster(t *testing.T) *exampleCluster {
	c := &exampleCluster{t: t, ports: map[int]int{}, variables: map[string]string{}}
	documented := []int{9000, 9300, 9400, 8300, 8400, 8082, 9301, 9401}
	first := testutil.FreePorts(t, len(documented))
	for i, port := range documented {
		c.ports[port] = first + i
	}
	pods := filepath.Join(t.TempDir(), "pods.yml")
	must(os.WriteFile(pods, []byte(`servers: {mp-0: {pods: ["10.0.0.5:8000"]}, mp-1: {pods: ["10.0.0.6:8000"]}, `+
		`mp-2: {pods: ["10.0.0.7:8000"]}}`), 0o600))
	c.startReplica("serve", "--node-id", "n1", "--port", strconv.Itoa(c.ports[9000]),
		"--coordinator-port", strconv.Itoa(c.ports[9300]), "--peer-addr", c.address(9400), "--kv-events-map", pods,
		"--monitor-ports",
		fmt.Sprintf(`{"pull":%d,"reply":%d,"heartbeat":%d}`, c.ports[8300], c.ports[8400], c.ports[8082]))
	c.port = 9300
	c.await("GET", "/admin/status", "", `"role":"leader"`)

	prompt, ids := make([]int64, 1024), make([]string, 1024)
	for i := range prompt {
		prompt[i], ids[i] = int64(i), strconv.Itoa(i)
	}
	c.variables["TOKENS"] = strings.Join(ids, ",")
	c.prompt = prompt
	return c
}

func (c *exampleCluster) address(documentedPort int) string {
	return fmt.Sprint("127.0.0.1:", c.ports[documentedPort])
}

// startReplica runs a replica in the test process.
func (c *exampleCluster) startReplica(args ...string) {
	args = append(args, "--host", "127.0.0.1", "--data-dir", testutil.MemoryDir(c.t), "--l2-limit", "fs=100GiB",
		"--enable-blend-lookup")
	ctx, stop := context.WithCancel(context.Background())
	var replica sync.WaitGroup
	var log strings.Builder
	replica.Go(func() { runCommandLine(ctx, args, io.Discard, &log) })
	c.t.Cleanup(func() {
		stop()
		replica.Wait()
		if c.t.Failed() && testing.Verbose() {
			c.t.Log(log.String())
		}
	})
}

// startServers starts three MP servers. mp-0 holds the prompt, and mp-2 holds it for the tenant team-a.
func (c *exampleCluster) startServers() {
	servers, err := simserver.NewFleet(simserver.FleetOptions{Servers: 3,
		Server: simserver.Options{Coordinators: []string{"http://" + c.address(9300)}, Capacity: 4096,
			Flush: 100 * time.Millisecond, Patience: time.Minute, PeerDiscovery: -1},
		Configure: func(i int, o *simserver.Options) {
			if i == 2 {
				o.Salt = "team-a"
			}
		}})
	must(err)
	must(servers.Start(c.t.Context()))
	// Stop fails for a server that an example has removed.
	c.stopServers = sync.OnceFunc(func() { _ = servers.Stop() })
	c.t.Cleanup(c.stopServers)
	for range 4 {
		servers.Server(0).Serve(c.prompt)
		servers.Server(2).Serve(c.prompt)
	}
	c.port = 9300
	c.await("GET", "/directory/stats", "", `"num_placements":16\b`)
}

// startEngines starts two in-process engines, of which sim-0 holds the prompt.
func (c *exampleCluster) startEngines() {
	engines, err := simworker.NewFleet(simworker.FleetOptions{Instances: 2,
		Endpoints: []simworker.Endpoint{{Pull: c.address(8300), Reply: c.address(8400)}},
		Worker:    simworker.Options{IP: "127.0.0.1", HeartbeatInterval: time.Second, Plugin: pluginwire.Current}})
	must(err)
	must(engines.Start(c.t.Context()))
	c.t.Cleanup(func() { _ = engines.Stop() })
	engines.Worker(0, 0).Store(c.prompt)

	c.port = 9000
	c.await("POST", "/lookup", `{"tokens": [$TOKENS]}`, `"sim-0":.*1024`)
}

// startSecondReplica starts n2, and waits until it can become the leader.
func (c *exampleCluster) startSecondReplica() {
	c.startReplica("coordinator", "--node-id", "n2", "--port", strconv.Itoa(c.ports[9301]),
		"--peer-addr", c.address(9401), "--join", "http://"+c.address(9300))
	c.await("GET", "/admin/status", "", `"node_id":"n2"[^{}]*"voter":true`)
}

// exchange is the result of a request.
type exchange struct {
	status      int
	contentType string
	body        []byte
}

// send sends a request, in which it expands the variables and replaces the documented ports. It repeats the request
// while the replica is unreachable or responds with 503, as it may on a busy machine.
func (c *exampleCluster) send(method, target, body string) (result exchange) {
	c.t.Helper()
	expand := func(text string) string {
		for name, value := range c.variables {
			text = strings.ReplaceAll(text, "$"+name, value)
		}
		return strings.ReplaceAll(text, "127.0.0.1:9401", c.address(9401))
	}
	payload, contentType := []byte(expand(body)), "application/json"
	switch path, _, _ := strings.Cut(target, "?"); path {
	case "/admin/restore":
		payload, contentType = c.backup, "application/octet-stream"
	case "/tokenize": // The body is a jq filter for the tokenizer's file.
		tokenizer, err := os.ReadFile(repoRoot + "/internal/prompt/tokenizer/testdata/gpt2.json")
		must(err)
		payload = []byte(strings.NewReplacer("text:", `"text":`, "tokenizer: .", `"tokenizer":`+string(tokenizer)).
			Replace(body))
	}
	testutil.Eventually(c.t, 2*time.Minute, method+" "+target+" gets a response", func() error {
		request, err := http.NewRequest(method, "http://"+c.address(c.port)+expand(target), bytes.NewReader(payload))
		must(err)
		if len(payload) > 0 {
			request.Header.Set("Content-Type", contentType)
		}
		response, err := testClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		result = exchange{status: response.StatusCode, contentType: response.Header.Get("Content-Type")}
		result.body, err = io.ReadAll(response.Body)
		if result.status == http.StatusServiceUnavailable {
			return fmt.Errorf("got status 503: %s", result.body)
		}
		return err
	})
	if target == "/admin/backup" {
		c.backup = result.body
	}
	return result
}

// await repeats a request until its response matches a regular expression.
func (c *exampleCluster) await(method, target, body, pattern string) (result exchange) {
	c.t.Helper()
	testutil.Eventually(c.t, 2*time.Minute, method+" "+target+" matches "+pattern, func() error {
		result = c.send(method, target, body)
		if !regexp.MustCompile(pattern).Match(result.body) {
			return fmt.Errorf("got %d %.2000s", result.status, result.body)
		}
		return nil
	})
	return result
}

func (c *exampleCluster) mustSend(method, target, body string) {
	c.t.Helper()
	if result := c.send(method, target, body); result.status >= 300 {
		c.t.Fatalf("%s %s: got %d %s", method, target, result.status, result.body)
	}
}

// withDocumentedPorts replaces the ports of the replicas in a response by those of the manual.
func (c *exampleCluster) withDocumentedPorts(text string) string {
	for documented, actual := range c.ports {
		text = regexp.MustCompile(fmt.Sprintf(`:%d\b`, actual)).ReplaceAllString(text, fmt.Sprint(":", documented))
	}
	return text
}
