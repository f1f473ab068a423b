package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// The two command lines from the project's original description, unchanged.
const (
	seedLookup = `curl -X POST http://localhost:9000/lookup \
    -H "Content-Type: application/json" \
    -d '{"instance_id": "lmcache_instance_1", "tokens": [1, 2, 3, 4]}'`
	seedClear = `curl -X POST http://localhost:9000/clear \
    -H "Content-Type: application/json" \
    -d '{"event_id": "clear_001", "instance_id": "lmcache_instance_1", "location": "local_cpu"}'`
)

// TestSeedCurlLines runs these commands against a replica and a simulated worker.
func TestSeedCurlLines(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 1, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	r := c.Leader()
	w, err := simworker.New(simworker.Options{Instance: "lmcache_instance_1", Pull: r.PullAddr(), Reply: r.ReplyAddr(),
		Plugin: pluginwire.Current})
	if err != nil {
		t.Fatal(err)
	}
	if err := w.Start(context.Background()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := w.Stop(); err != nil {
			t.Error(err)
		}
	})
	profile, err := lmcache.ParseProfile("builtin@0")
	if err != nil {
		t.Fatal(err)
	}
	keys := profile.Chain([]int64{1, 2, 3, 4}, lmcache.DefaultChunkSize, true)
	if n := w.StoreKeys("LocalCPUBackend", keys); n != 1 {
		t.Fatalf("the worker holds %d of 1 chunk", n)
	}

	const miss = `{"event_id":"Lookup<uuid>","layout_info":{}}`
	lookup := func(want string) {
		t.Helper()
		Eventually(t, readyTimeout, "lookup as the seed writes it", func() error {
			for _, a := range []any{curl(t, r, seedLookup), sendWithoutCurl(t, r, seedLookup)} {
				if d := differences(mustJSON(want), a, false); len(d) > 0 {
					return errors.New(d[0])
				}
			}
			return nil
		})
	}
	lookup(`{"event_id":"Lookup<uuid>","layout_info":{"lmcache_instance_1":["LocalCPUBackend",4]}}`)

	tokens := strconv.Itoa(lmcache.DefaultChunkSize) // the simulated worker counts whole chunks
	result := `{"event_id":"clear_001","num_tokens":` + tokens
	replay := `,"replayed":true,"warnings":[` + strconv.Quote(replica.ReplayWarning("clear_001")) + `]`
	for _, want := range []string{result + "}", result + replay + "}"} {
		d := differences(mustJSON(want), curl(t, r, seedClear), false)
		if len(d) > 0 {
			t.Fatalf("clear as the seed writes it: %q", d)
		}
	}
	got := w.Received()
	if len(got) != 1 {
		t.Fatalf("want one command at the worker, got %d: %+v", len(got), got)
	}
	sent, ok := got[0].Message.(*lmcache.ClearWorkerMsg)
	if !ok || sent.Location != "LocalCPUBackend" || sent.WorkerEventID != "Worker0clear_001" {
		t.Fatalf("want a ClearWorkerMsg of LocalCPUBackend, got %+v", got[0].Message)
	}
	lookup(miss) // the worker's own evict has arrived

	resp, err := http.Post(r.URL("/check_finish"), "application/json", strings.NewReader(`{"event_id":"clear_001"}`))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	var finished struct{ Status string }
	if err := json.NewDecoder(resp.Body).Decode(&finished); err != nil {
		t.Fatal(err)
	}
	if finished.Status != "done" {
		t.Fatalf("check_finish says %q, want done", finished.Status)
	}
}

// curl runs a line in the shell, with the replica's port, and returns the answer, which
// must be 200. If curl is not installed, the test sends the same request itself.
func curl(t *testing.T, r *Replica, line string) any {
	t.Helper()
	if _, err := exec.LookPath("curl"); err != nil {
		t.Log("no curl here: the same request without it")
		return sendWithoutCurl(t, r, line)
	}
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "sh", "-c", atPort(r, line)+` -s -w '\n%{http_code}'`)
	cmd.Env = append(cmd.Environ(), "no_proxy=localhost")
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v", line, err)
	}
	end := bytes.LastIndexByte(out, '\n')
	if status := string(out[end+1:]); status != "200" {
		t.Fatalf("%s: status %s: %s", line, status, out[:end])
	}
	return parsed(t, line, out[:end])
}

// atPort replaces the default port in a command line with the replica's.
func atPort(r *Replica, line string) string {
	return strings.Replace(line, "localhost:9000", "localhost:"+strconv.Itoa(r.Ports.REST), 1)
}

// curlLine captures the method, the URL, the header's name and value, and the body.
var curlLine = regexp.MustCompile(`(?s)^curl -X (\S+) (\S+) .*-H "([^:]+): ([^"]+)" .*-d '(.*)'$`)

// sendWithoutCurl parses a curl command line, and sends the same request with Go's HTTP client.
func sendWithoutCurl(t *testing.T, r *Replica, line string) any {
	t.Helper()
	part := curlLine.FindStringSubmatch(atPort(r, line))
	if part == nil {
		t.Fatalf("bug: no curl line: %s", line)
	}
	method, url, headerName, headerValue, body := part[1], part[2], part[3], part[4], part[5]
	req, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set(headerName, headerValue)
	resp, err := (&http.Client{Timeout: requestTimeout, Transport: &http.Transport{DisableKeepAlives: true}}).Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("%s: status %d, %v: %s", line, resp.StatusCode, err, b)
	}
	return parsed(t, line, b)
}

func parsed(t *testing.T, line string, b []byte) any {
	t.Helper()
	v, err := parseJSON(b)
	if err != nil {
		t.Fatalf("%s: %q: %v", line, b, err)
	}
	return v
}
