package api

import (
	"regexp"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/servers"
)

func TestStatus_ClaimsEvictionOnlyWhileItMakesProgress(t *testing.T) {
	config := replicas{
		eviction: servers.Eviction{Interval: 5 * time.Second, Ratio: 0.2, Watermark: 1},
	}
	withCluster(t, config, 3, func(t *testing.T, c *replicas) {
		confirm := &mpRule{"DELETE", regexp.MustCompile("^/cache/objects$"),
			[]mpReply{{Status: 200, JSON: map[string]any{"deleted": 1, "ok": true}}}}
		m := &moveFixture{c, t, startServers(t, c.net, map[string]mpNode{"a": {Port: 8080, Rules: []*mpRule{confirm}}})}
		defer m.mocks.close()
		post := func(method, path, body string) { want(t, c.all[0].send(t, method, path, body), 200, "") }
		post("POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":8080,"chunk_size":4}`)
		post("POST", "/events", `{"batches":[{"instance_id":"a","incarnation":1,"seq":1,"event_type":"store",`+
			`"tier":"l2","backend":"fs","entries":[{"key":{"chunk_hash_hex":"01","model_name":"m",`+
			`"kv_rank":16777472,"cache_salt":"t"},"size_bytes":4294967296}]}]}`)
		post("PUT", "/quota/t", `{"limit_gb":1}`)

		m.keepAlive(6, "a")
		m.wantBodyOnAll("after the first delete", "/admin/status", "so the excess is being evicted")
		for range 4 {
			m.keepAlive(60, "a")
			m.wantBodyOnAll("while no delete is reported", "/admin/status",
				"eviction fails on", "reported none", "!being evicted")
		}
		want(t, c.all[0].send(t, "DELETE", "/instances/a", ""), 204, "")
		m.wantBodyOnAll("without the server", "/admin/status", "no registered server can delete", "!being evicted")
	})
}
