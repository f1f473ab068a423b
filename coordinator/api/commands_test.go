package api

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
)

// The leader lets go of these requests, so each replica responds from its own record.
func TestCommands_SlowServerGetsTheSameResponse(t *testing.T) {
	withMoveFixture(t, func(m *moveFixture) {
		t := m.t
		listener, err := m.net.Host("127.0.0.1").Listen(t.Context(), "127.0.0.1:8090")
		if err != nil {
			t.Fatal(err)
		}
		slow := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method != http.MethodGet {
				time.Sleep(time.Second)
			}
			_, _ = io.WriteString(w, `{"request_id":"r","chunks":1,"status":"submitted","deleted":2,"skipped":0}`)
		})}
		go func() { _ = slow.Serve(listener) }()
		defer slow.Close()
		want(t, m.all[0].send(t, "POST", "/instances",
			`{"instance_id":"slow","ip":"127.0.0.1","http_port":8090,"chunk_size":4}`), 200, "")

		const prompt = `"model_name":"m","world_size":2,"token_ids":[0,1,2,3]}`
		for _, r := range m.all {
			for _, tt := range []struct{ path, fields, want string }{
				{"/cache/prefetches", `"instance_id":"slow",`, `"request_id":"r"`},
				{"/cache/delete", `"instance_id":"slow","tier":"l1",`, `"status":"deleted"`},
				{"/cache/pins", `"prefetch_to":"slow",`, `"status":"pinned"`},
			} {
				began := time.Now()
				w := r.send(t, "POST", tt.path, "{"+tt.fields+prompt)
				if took := time.Since(began); w.Code != 200 || !strings.Contains(w.Body.String(), tt.want) ||
					took < time.Second {
					t.Errorf("%s on %s: got %d %s after %v, want 200 with %s after the server's response",
						tt.path, r.id, w.Code, w.Body, took, tt.want)
				}
			}
			const counted = `lmcache_coordinator_prefetch_requests_submitted_total{result="submitted"} 2`
			if metrics := r.send(t, "GET", "/metrics", "").Body.String(); !strings.Contains(metrics, counted) {
				t.Errorf("the metrics of %s lack %s", r.id, counted)
			}
		}
	})
}
