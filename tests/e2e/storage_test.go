package e2e

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// reportPool registers an MP server that confirms every delete, and reports chunks of 1 MiB on its disk. The adapter
// is native and the chunks are from an earlier process, so their deletes need no cache events.
func reportPool(t *testing.T, r *Replica, chunks int) {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"deleted":1,"skipped":0,"ok":true}`)
	}))
	t.Cleanup(server.Close)
	var entries []string
	for i := range chunks {
		entries = append(entries, fmt.Sprintf(
			`{"key":{"chunk_hash_hex":"%04x","model_name":"pool","kv_rank":16777472},"size_bytes":1048576}`, i))
	}
	store := `"incarnation":1,"event_type":"store","entries":[` + strings.Join(entries, ",") + `]`
	const batch = `{"batches":[{"instance_id":"disk","seq":1,"tier":"l2","backend":"fs_native","ts":1,%s}]}`
	for _, request := range []struct{ path, body string }{
		{"/events", fmt.Sprintf(batch, store)},
		{"/events", fmt.Sprintf(batch, `"incarnation":2,"event_type":"config","capacity_bytes":10485760`)},
		{"/instances", fmt.Sprintf(`{"instance_id":"disk","ip":"127.0.0.1","http_port":%d}`,
			server.Listener.Addr().(*net.TCPAddr).Port)},
	} {
		Eventually(t, readyTimeout, "the replica accepts "+request.path, func() error {
			response, err := r.client.Post(r.URL(request.path), "application/json", strings.NewReader(request.body))
			if err != nil {
				return err
			}
			response.Body.Close()
			if response.StatusCode != http.StatusOK {
				return fmt.Errorf("got status %d", response.StatusCode)
			}
			return nil
		})
	}
}

func TestStorage_EveryReplicaReportsLimitsAndDifferentSettings(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{
		Coordinator: true, Args: []string{"--l2-limit", "declared", "--instance-timeout", "1h"},
	})
	awaitOnAll := func(path string, want ...string) {
		t.Helper()
		for _, r := range c.Replicas() {
			Eventually(t, readyTimeout, fmt.Sprint(path, " has ", want), func() error {
				var body json.RawMessage
				err := c.get(r, path, &body)
				for _, text := range want {
					if err == nil && !strings.Contains(string(body), text) {
						err = fmt.Errorf("got %s", body)
					}
				}
				return err
			})
		}
	}
	reportPool(t, c.Await(), 30)
	awaitOnAll("/storage", `"name":"disk/fs_native"`, `"keys":8,"limit_bytes":9437184`, `"evicted":{"limit":`,
		`"problems":[]`)

	follower := c.Followers()[0]
	follower.Kill()
	follower.Restart(append(follower.opts.Args, "--l2-max-idle", "7d")...)
	awaitOnAll("/admin/status", "storage_settings_differ", "has --l2-limit declared --l2-max-idle 7d")
}
