package apidoc

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
)

// statelessReads are the reads of both planes that answer from neither the index nor the list of instances.
var statelessReads = []string{
	"GET /", "GET /openapi.json", "POST /tokenize", "GET /admin/members",
	// These describe the replica's process.
	"GET /healthz", "GET /readyz", "GET /servingz", "GET /metrics", "POST /metrics/reset", "GET /admin/history",
	"GET /loglevel", "GET /env", "GET /threads",
	"GET /periodic-threads", "GET /periodic-threads/{thread}", "GET /periodic-threads-health",
}

// readsWithAnyTimeout ignored the parameter timeout before 0.14.0, so they must not refuse any value.
var readsWithAnyTimeout = []string{
	"GET /admin/status", "GET /admin/backup", "GET /status", "GET /storage/scan",
	"GET /cache/prefetches/{instance_id}/{request_id}",
}

// CheckReads checks that every read of the replicated state documents, validates and obeys the consistency parameters.
// send sends a valid request for an operation, with the given query, to a replica that cannot catch up.
func (d *Document) CheckReads(t testing.TB, send func(operation, query string) *httptest.ResponseRecorder) {
	t.Helper()
	for _, name := range d.Operations() {
		op := d.Operation(name)
		isRead := strings.HasPrefix(name, "GET ") || op.Role() == "query" || op.Role() == "read"
		if !isRead || slices.Contains(statelessReads, name) {
			continue
		}
		documented := map[string]bool{}
		for _, p := range op.Parameters {
			documented[p.Name] = true
		}
		for _, query := range []string{"consistency=linearizable", "max_staleness=1ms", "min_index=1000000"} {
			if param, _, _ := strings.Cut(query, "="); !documented[param] {
				t.Errorf("%s does not document the parameter %s", name, param)
			}
			w := send(name, query+"&timeout=10ms")
			if w.Code != http.StatusServiceUnavailable || !strings.Contains(w.Body.String(), `"code":"stale"`) {
				t.Errorf("%s?%s: got %d %.200s, want 503 stale", name, query, w.Code, w.Body)
			}
		}
		for _, param := range []string{"consistency", "max_staleness", "min_index", "timeout"} {
			if param == "timeout" && slices.Contains(readsWithAnyTimeout, name) {
				checkAnyTimeout(t, name, send)
				continue
			}
			w := send(name, param+"=soon")
			if w.Code != http.StatusUnprocessableEntity || !strings.Contains(w.Body.String(), `["query","`+param+`"]`) {
				t.Errorf("%s?%s=soon: got %d %.200s, want 422 for that parameter", name, param, w.Code, w.Body)
			}
		}
		for _, status := range []string{"422", "503"} {
			if _, ok := op.Responses[status]; !ok {
				t.Errorf("%s does not document the status %s", name, status)
			}
		}
	}
}

// checkAnyTimeout checks that a timeout that other routes refuse does not change the status of an operation.
func checkAnyTimeout(t testing.TB, name string, send func(operation, query string) *httptest.ResponseRecorder) {
	t.Helper()
	for _, query := range []string{"", "consistency=stale"} {
		want := send(name, query).Code
		for _, timeout := range []string{"601", "1h", "9999999h", "-1", "soon", ""} {
			if w := send(name, query+"&timeout="+timeout); w.Code != want {
				t.Errorf("%s?%s&timeout=%s: got %d %.200s, want %d", name, query, timeout, w.Code, w.Body, want)
			}
		}
	}
}

// Request returns the method of an operation, and its path with each variable replaced by its name.
func Request(operation string) (method, path string) {
	method, path, _ = strings.Cut(operation, " ")
	return method, strings.NewReplacer("{", "", "}", "").Replace(path)
}
