package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// startBothPlanes runs a replica with simulated engines and with the MP servers of two models, all of which have
// stored the prompt 0..1023. It returns the URLs of both REST ports.
func startBothPlanes(t *testing.T) (engines, servers string) {
	t.Helper()
	port := testutil.FreePorts(t, 6)
	addr := func(offset int) string { return fmt.Sprint("127.0.0.1:", port+offset) }
	start := func(args ...string) {
		ctx, stop := context.WithCancel(context.Background())
		var running sync.WaitGroup
		running.Go(func() { runCommandLine(ctx, args, io.Discard, io.Discard) })
		t.Cleanup(func() {
			stop()
			running.Wait()
		})
	}
	start("serve", "--host", "127.0.0.1", "--port", strconv.Itoa(port), "--coordinator-port", strconv.Itoa(port+1),
		"--peer-addr", addr(2), "--data-dir", testutil.MemoryDir(t), "--node-id", "replica-0",
		"--instance-timeout", "1h",
		"--monitor-ports", fmt.Sprintf(`{"pull":%d,"reply":%d,"heartbeat":%d}`, port+3, port+4, port+5))
	engines, servers = "http://"+addr(0), "http://"+addr(1)
	pollUntilContains(t, servers+"/admin/status", `"role":"leader"`)
	fleet := []string{"simulate", "--instances", "2", "--rate", "-1", "--prompt", "0..1023"}
	start(append(fleet, "--name", "engine-", "--pull", addr(3), "--reply", addr(4))...)
	start(append(fleet, "--name", "dense-", "--model", "llama-8", "--coordinator", servers)...)
	start(append(fleet, "--name", "moe-", "--model", "qwen-3", "--salt", "tenant-7", "--coordinator", servers)...)
	testutil.Eventually(t, 2*time.Minute, "the simulated instances have stored the prompt", func() error {
		_, lookup, _ := kvctrld("lookup", "--tokens", "0..1023", "--addr", engines)
		_, instances, _ := kvctrld("instances", "--addr", engines)
		// The prompt is on one engine and on all four MP servers, and each fleet has registered its instance 1.
		if strings.Count(lookup, " 1024") < 5 || strings.Count(instances, "-1 ") < 3 {
			return fmt.Errorf("got\n%s%s", lookup, instances)
		}
		return nil
	})
	return engines, servers
}

// namePattern matches the names of the instances, models, tenants, pins and replicas of startBothPlanes.
var namePattern = regexp.MustCompile(`\b(engine|dense|moe|llama|qwen|tenant|pin|replica)-\d\b`)

func TestCLI_WithBothPlanes(t *testing.T) {
	t.Parallel()
	engines, servers := startBothPlanes(t)
	checkSuccess(t, "", "quota", "tenant-7", "2TiB", "--addr", engines)
	checkSuccess(t, "", "quota", "_others", "512MiB", "--addr", engines)
	checkSuccess(t, "", "pin", "--tokens", "0..1023", "--model", "llama-8", "--id", "pin-1", "--ttl", "1d",
		"--addr", engines)
	checkSuccess(t, "", "clear", "engine-1", "--event-id", "clear-1", "--addr", engines)

	t.Run("JSON has everything that the table shows", func(t *testing.T) {
		// The JSON must have every name that the table has, and each of these space-separated texts.
		for command, fields := range map[string]string{
			"status": "",
			"instances": `"seconds_since_heartbeat": "used_bytes": "only_here_bytes": "events":"complete" ` +
				`"http_port": "liveness":`,
			"instances *-1":             "",
			"lookup --tokens 0..1023":   `"layout_info": "world_size":1 "tiers":`,
			"lookup --tokens 5..9":      `"instances":[]`,
			"diagnose --tokens 0..1023": `"profiles": "model_name":`,
			"quota":                     `"default_limit_gb":0.5 2048`,
			"pins":                      `"expires_at":`,
			"events":                    "",
			"workers":                   "",
			"chunk-size":                "256",
			"pin --tokens 7..2000 --model llama-8 --id pin-2": `"not_stored":true`,
		} {
			for _, addr := range []string{engines, servers} {
				args := append(strings.Fields(command), "--addr", addr)
				_, table, _ := kvctrld(args...)
				code, document, stderr := kvctrld(append(args, "-o", "json")...)
				if code != 0 || !json.Valid([]byte(document)) {
					t.Errorf("%q: got exit code %d and %s%s, want one JSON document", args, code, document, stderr)
				}
				for _, want := range append(namePattern.FindAllString(table, -1), strings.Fields(fields)...) {
					if !strings.Contains(document, want) {
						t.Errorf("%q: the JSON lacks %s:\n%s\n%s", args, want, table, document)
					}
				}
			}
		}
	})

	t.Run("the top level of the JSON belongs to the port", func(t *testing.T) {
		type instance struct {
			ID string `json:"instance_id"`
		}
		type list struct {
			Instances []instance
			MPServers *list `json:"mp_servers"`
			InProcess *list `json:"in_process"`
		}
		_, stdout, _ := kvctrld("instances", "[de]*-0", "--json", "--addr", engines)
		_, fromServers, _ := kvctrld("instances", "[de]*-0", "--json", "--addr", servers)
		if strings.Contains(stdout+fromServers, "instance_id") {
			t.Errorf("brackets in a pattern are not literal: %s%s", stdout, fromServers)
		}

		engine := []instance{{ID: "engine-0"}}
		server := []instance{{ID: "dense-0"}}
		for addr, want := range map[string]list{
			engines: {Instances: engine, MPServers: &list{Instances: server}},
			servers: {Instances: server, InProcess: &list{Instances: engine}},
		} {
			// The pattern matches engine-0 and dense-0, but not moe-0.
			_, stdout, _ := kvctrld("instances", "*n?*e-0", "--json", "--addr", addr)
			if got := mustDecode[list]([]byte(stdout)); !reflect.DeepEqual(got, want) {
				t.Errorf("%s: got %s, want %v at the top level, and the other plane nested",
					addr, stdout, want.Instances)
			}
		}
	})

	t.Run("status has the problems of other addresses", func(t *testing.T) {
		checkSuccess(t, `"code":"address_unusable"`, "status", "--json", "--addr", servers+","+closedPortURL(t))
	})

	t.Run("completion", func(t *testing.T) {
		for line, want := range map[string]string{
			"drain ":              "dense-0 dense-1 moe-0 moe-1",
			"drain dense-0 ":      "",
			"move dense-0 m":      "moe-0 moe-1",
			"clear ":              "engine-0 engine-1",
			"lookup --instance e": "engine-0 engine-1",
			"lookup --model ":     "llama-8 qwen-3",
			"pins --salt ":        "tenant-7",
			"pins --tenant ":      "tenant-7",
			"unpin --id pin-1":    "pin-1",
			"quota ":              "_default _others tenant-7",
			"leave ":              "replica-0",
			"delete x --tier ":    "l1 l2 all",
			"status -o ":          "table json",
		} {
			words := strings.Split(line, " ")
			_, stdout, _ := kvctrld(append([]string{"__complete", words[0], "--addr", engines}, words[1:]...)...)
			if got := strings.Join(strings.Fields(strings.TrimSuffix(stdout, noFileCompletion)), " "); got != want {
				t.Errorf("%s<Tab>: got %q, want %q", line, got, want)
			}
		}
		checkSuccess(t, "clear-1", "__complete", "events", "--addr", servers, "")
	})
}

// noFileCompletion is the last line of cobra's completions. It tells the shell not to offer file names.
const noFileCompletion = ":4\n"

func init() { completionTimeout = time.Minute }

func TestCompletion_OffersNoNameThatAShellWouldExpand(t *testing.T) {
	url, _ := startFakeCoordinator(t, map[string]string{"GET /instances": `{"instances":[{"instance_id":"ns/mp-1"},` +
		`{"instance_id":"$(true)"},{"instance_id":"a b"},{"instance_id":"--force"},{"instance_id":"a\nb"}]}`})
	if _, stdout, _ := kvctrld("__complete", "drain", "--addr", url, ""); stdout != "ns/mp-1\n"+noFileCompletion {
		t.Errorf("got %q, want only ns/mp-1", stdout)
	}
	if _, stdout, _ := kvctrld("__complete", "drain", "--addr", closedPortURL(t), ""); stdout != noFileCompletion {
		t.Errorf("without a cluster: got %q, want no names", stdout)
	}
}

func TestWatch_PrintsChangesAndOutlastsErrors(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	responses := make(chan string, 5)
	for _, response := range []string{`{"total":0}`, `{"total":0}`, "", `{"total":1}`} { // "" stands for a 503.
		responses <- response
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Path == "/admin/status":
			fmt.Fprint(w, `{"leader":{"node_id":"n1"},"plane":"mp_servers"}`)
		case len(responses) == 0:
			interrupt()
		default:
			response := <-responses
			if response == "" {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
			fmt.Fprint(w, response)
		}
	}))
	defer server.Close()
	var stdout, stderr strings.Builder
	code := runCommandLine(ctx, []string{"pins", "-w", "--interval", "1ms", "--json", "--addr", server.URL},
		&stdout, &stderr)
	if code != 0 || stdout.String() != "{\"total\":0}\n{\"total\":1}\n" || !strings.Contains(stderr.String(), "503") {
		t.Errorf("got exit code %d, stdout %q and stderr %q", code, stdout.String(), stderr.String())
	}
	checkExit(t, exitConfig, "--addr", "status", "--watch", "--addr", "ftp://a")
}
