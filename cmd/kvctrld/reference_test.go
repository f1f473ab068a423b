package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/internal/e2e"
)

var update = flag.Bool("update", false, "write docs/reference anew")

// TestReference: the pages of docs/reference say what this build has. make docs writes them.
func TestReference(t *testing.T) {
	for _, name := range []string{"ADDR", "CACERT", "CERT", "KEY"} {
		t.Setenv("KVCTRL_"+name, "") // they are defaults
	}
	engines, servers := twoPlanes(t)
	pages := map[string]string{
		"serve.md":       settingsPage(serveLine),
		"coordinator.md": settingsPage(coordinatorLine),
		"commands.md":    commandsPage(),
		"rest-engines.md": restPage("REST for engines, port 9000", "rest-mp-servers.md",
			read(t, engines+"/openapi.json")),
		"rest-mp-servers.md": restPage("REST for MP servers, port 9300", "rest-engines.md",
			read(t, servers+"/openapi.json")),
		"metrics.md": metricsPage(read(t, engines+"/metrics"),
			await(t, servers+"/metrics", "server_seconds_since_heartbeat")),
	}
	for name, text := range pages {
		file := filepath.Join("..", "..", "docs", "reference", name)
		text = "<!-- made by `make docs` -->\n" + strings.TrimSpace(text) + "\n"
		if *update {
			if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
			continue
		}
		there, err := os.ReadFile(file)
		if diff := cmp.Diff(string(there), text); err != nil || diff != "" {
			t.Errorf("docs/reference/%s is not what there is: run make docs (-there +now)\n%v%s", name, err, diff)
		}
	}
}

// twoPlanes runs a replica and returns the URLs of both REST ports.
func twoPlanes(t *testing.T) (engines, servers string) {
	t.Helper()
	port := e2e.FreePorts(t, 6)
	pods := filepath.Join(t.TempDir(), "pods.yml") // with it, there are metrics of KV events
	if err := os.WriteFile(pods, []byte("servers: {mp-1: {pods: [\"10.0.0.5:8000\"]}}\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan int)
	var log strings.Builder
	go func() {
		ended <- runWith(ctx, []string{
			"serve", "--host", "127.0.0.1", "--port", strconv.Itoa(port), "--coordinator-port", strconv.Itoa(port + 1),
			"--peer-addr", fmt.Sprint("127.0.0.1:", port+2),
			"--monitor-ports", fmt.Sprintf(`{"pull":%d,"reply":%d,"heartbeat":%d}`, port+3, port+4, port+5),
			"--data-dir", t.TempDir(), "--kv-events-map", pods,
		}, io.Discard, &log)
	}()
	t.Cleanup(func() {
		stop()
		if code := <-ended; code != 0 {
			t.Errorf("the replica ended with %d\n%s", code, log.String())
		}
	})
	engines, servers = fmt.Sprint("http://127.0.0.1:", port), fmt.Sprint("http://127.0.0.1:", port+1)
	await(t, servers+"/metrics", "kvctrl_disk_free_bytes") // the last one to come
	report(t, servers)
	return engines, servers
}

// await returns an answer that has a text, once there is one.
func await(t *testing.T, url, text string) []byte {
	t.Helper()
	for range 1200 {
		if answer, err := http.Get(url); err == nil {
			b, _ := io.ReadAll(answer.Body)
			answer.Body.Close()
			if strings.Contains(string(b), text) {
				return b
			}
		}
		time.Sleep(100 * time.Millisecond)
	}
	t.Fatalf("no %s at %s", text, url)
	return nil
}

// report makes an MP server known, so that there are the metrics of single ones.
func report(t *testing.T, servers string) {
	t.Helper()
	for _, request := range [][2]string{
		{"/instances", `{"instance_id":"mp-1","ip":"127.0.0.1","http_port":1}`},
		{"/events", `{"batches":[{"instance_id":"mp-1","incarnation":1,"seq":1,"event_type":"config","tier":"l1",` +
			`"backend":"dram","ts":1,"capacity_bytes":1}]}`},
	} {
		answer, err := http.Post(servers+request[0], "application/json", strings.NewReader(request[1]))
		if err != nil {
			t.Fatal(err)
		}
		if answer.Body.Close(); answer.StatusCode != 200 {
			t.Fatalf("POST %s: %s", request[0], answer.Status)
		}
	}
}

func read(t *testing.T, url string) []byte {
	t.Helper()
	answer, err := http.Get(url)
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	b, err := io.ReadAll(answer.Body)
	if err != nil || answer.StatusCode != 200 {
		t.Fatalf("GET %s: %d, %v", url, answer.StatusCode, err)
	}
	return b
}

// page is a text with tables in Markdown.
type page struct{ strings.Builder }

func (t *page) head(columns ...string) {
	t.row(columns...)
	fmt.Fprintf(t, "|%s\n", strings.Repeat("---|", len(columns)))
}

func (t *page) row(cells ...string) {
	for _, c := range cells {
		fmt.Fprintf(t, "| %s ", strings.ReplaceAll(strings.ReplaceAll(c, "|", `\|`), "\n", " "))
	}
	t.WriteString("|\n")
}

func code(text string) string {
	if text == "" {
		return ""
	}
	return "`" + text + "`"
}

func decode[T any](b []byte) (v T) {
	must(json.Unmarshal(b, &v))
	return v
}
