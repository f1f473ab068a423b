package httpapi

import (
	"encoding/json"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

// TestOpenAPI_IsTheRouter: every route is documented, and nothing else is.
func TestOpenAPI_IsTheRouter(t *testing.T) {
	r := newRig(t)
	documented := apidoc.Read(t, r.get("/openapi.json").Body.Bytes()).Operations()
	var routed []string
	for _, rt := range r.s.Routes {
		routed = append(routed, rt.Method+" "+replica.PathVariable.ReplaceAllString(rt.Path, "{$1}"))
	}
	slices.Sort(routed)
	if !slices.Equal(documented, routed) {
		t.Errorf("documented %q\nrouted %q", documented, routed)
	}
}

// TestOpenAPI_Answers: whatever a client sends, the answer is one that is documented.
func TestOpenAPI_Answers(t *testing.T) {
	r := newRig(t)
	r.register("a", 0)
	doc := apidoc.Read(t, r.get("/openapi.json").Body.Bytes())
	for _, rt := range r.s.Routes {
		path := replica.PathVariable.ReplaceAllString(rt.Path, "{$1}")
		for _, body := range []string{
			"", "{}", `{"instance_id":"a","event_id":"e","ip":"h","tokens":[1],"location":"l"}`,
		} {
			w := r.send(rt.Method, strings.NewReplacer("{", "", "}", "").Replace(path), body)
			if err := doc.Answer(rt.Method, path, w.Code, w.Header().Get("Content-Type"), w.Body.Bytes()); err != nil {
				t.Errorf("%s %s %s: %d %.200s: %v", rt.Method, path, body, w.Code, w.Body, err)
			}
		}
	}
}

func TestOpenAPI_DocumentsQueryErrorsInBothEncodings(t *testing.T) {
	r := newRig(t)
	doc := apidoc.Read(t, r.get("/openapi.json").Body.Bytes())
	for contentType, body := range map[string]string{
		"application/json":    `{"token_ids":[1],"model_name":"uncached"}`,
		"application/msgpack": "\x80", // an empty map
	} {
		w := r.send("POST", "/query", body, "Content-Type", contentType)
		if w.Code != http.StatusNotFound && w.Code != http.StatusBadRequest {
			t.Fatalf("%s: got status %d (%s), want 400 or 404", contentType, w.Code, w.Body)
		}
		if err := doc.Answer("POST", "/query", w.Code, w.Header().Get("Content-Type"), w.Body.Bytes()); err != nil {
			t.Errorf("%s: got an undocumented response: %v", contentType, err)
		}
	}
}

// TestOpenAPI_DurationPatternsMatchTheServersLimits: a client that validates its requests against the document can send
// every common duration that the server accepts, and none that is over the limit.
func TestOpenAPI_DurationPatternsMatchTheServersLimits(t *testing.T) {
	r := newRig(t)
	doc := apidoc.Read(t, r.get("/openapi.json").Body.Bytes())
	patterns := map[string]string{}
	for _, p := range doc.Operation("GET /instances").Parameters {
		patterns[p.Name], _ = p.Schema["pattern"].(string)
	}
	for _, name := range []string{"timeout", "max_staleness"} {
		pattern := regexp.MustCompile(patterns[name])
		for _, value := range strings.Fields("1ms 250ms 600000ms 0.05 0.5s 1.5s 2 100s 599.999s 600 601s 1m30s 5m " +
			"5m0s 10m 11m 3600s 86400 86401 1h 24h 25h -1s 5x soon") {
			status := r.get("/instances?" + name + "=" + value).Code
			if got, want := pattern.MatchString(value), status != http.StatusUnprocessableEntity; got != want {
				t.Errorf("%s=%s: pattern matches: got %t, want %t (status %d)", name, value, got, want, status)
			}
		}
	}
}

// TestOpenAPI_Bodies: bodies are validated as the document describes them.
func TestOpenAPI_Bodies(t *testing.T) {
	b, err := json.Marshal(bodyMove.JSONSchema())
	if err != nil {
		t.Fatal(err)
	}
	var s struct {
		Required   []string
		Properties map[string]struct {
			Type      any
			MaxLength int
			MinItems  int
		}
	}
	if err := json.Unmarshal(b, &s); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(s.Required, []string{"old_position", "new_position"}) ||
		s.Properties["event_id"].MaxLength != 128 || s.Properties["old_position"].MinItems != 2 {
		t.Errorf("%s", b)
	}
}

// TestRoutes_Elsewhere: unknown paths and methods are answered as FastAPI would.
func TestRoutes_Elsewhere(t *testing.T) {
	r := newRig(t)
	for _, c := range []struct {
		method, target string
		status         int
		header, value  string
	}{
		{"POST", "/lookup/?x=1&y=2", 307, "Location", "http://example.com/lookup?x=1&y=2"},
		{"GET", "/controller/workers//", 307, "Location", "http://example.com/controller/workers"},
		{"GET", "/lookup/", 307, "Location", "http://example.com/lookup"},
		{"GET", "/events/", 307, "Location", "http://example.com/events"},
		{"GET", "//evil.example/", 404, "Location", ""},
		{"GET", "/nothing/", 404, "Location", ""},
		{"GET", "//", 404, "Location", ""},
		{"PUT", "/healthz", 405, "Allow", "GET, HEAD"},
		{"HEAD", "/healthz", 200, "", ""},
		{"HEAD", "/", 405, "Allow", "GET"},
		{"OPTIONS", "/events/x", 405, "Allow", "GET"},
		{"POST", "/admin/status", 405, "Allow", "GET"},
		{"GET", "/admin/join", 405, "Allow", "POST"},
		{"GET", "/admin/nothing", 404, "", ""},
	} {
		w := r.send(c.method, c.target, "")
		if w.Code != c.status || c.header != "" && w.Header().Get(c.header) != c.value {
			t.Errorf("%s %s: %d %s %q, want %d %q", c.method, c.target, w.Code, w.Body, w.Header().Get(c.header),
				c.status, c.value)
		}
	}
}
