package httpapi

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/apidoc"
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
