package httpapi

import (
	"encoding/json"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

func TestOpenAPI_DocumentsExactlyTheRoutes(t *testing.T) {
	r := newRig(t)
	documented := apidoc.Read(t, r.get("/openapi.json").Body.Bytes()).Operations()
	var routed []string
	for _, rt := range r.s.Routes {
		routed = append(routed, rt.Method+" "+replica.PathVariable.ReplaceAllString(rt.Path, "{$1}"))
	}
	slices.Sort(routed)
	if !slices.Equal(documented, routed) {
		t.Errorf("documented routes:\n got %q\nwant %q", documented, routed)
	}
}

func TestOpenAPI_ResponsesMatchTheDocument(t *testing.T) {
	r := newRig(t)
	r.register("a", 0)
	doc := apidoc.Read(t, r.get("/openapi.json").Body.Bytes())
	for _, rt := range r.s.Routes {
		path := replica.PathVariable.ReplaceAllString(rt.Path, "{$1}")
		t.Run(rt.Method+" "+path, func(t *testing.T) {
			for _, body := range []string{
				"", "{}", `{"instance_id":"a","event_id":"e","ip":"h","tokens":[1],"location":"l"}`,
			} {
				w := r.send(rt.Method, strings.NewReplacer("{", "", "}", "").Replace(path), body)
				err := doc.Response(rt.Method, path, w.Code, w.Header().Get("Content-Type"), w.Body.Bytes())
				if err != nil {
					t.Errorf("body %#q: got %d %.200s, want a documented response: %v", body, w.Code, w.Body, err)
				}
			}
		})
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
		if err := doc.Response("POST", "/query", w.Code, w.Header().Get("Content-Type"), w.Body.Bytes()); err != nil {
			t.Errorf("%s: got %v, want a documented response", contentType, err)
		}
	}
}

// TestOpenAPI_DurationPatternsMatchTheServersLimits tests that a client that validates its requests against the
// document can send every common duration that the server accepts, and none that is over the limit.
func TestOpenAPI_DurationPatternsMatchTheServersLimits(t *testing.T) {
	r := newRig(t)
	doc := apidoc.Read(t, r.get("/openapi.json").Body.Bytes())
	patterns := map[string]string{}
	for _, p := range doc.Operation("GET /instances").Parameters {
		patterns[p.Name], _ = p.Schema["pattern"].(string)
	}
	for _, name := range []string{"timeout", "max_staleness"} {
		pattern := regexp.MustCompile(patterns[name])
		for value := range strings.FieldsSeq("1ms 250ms 600000ms 0.05 0.5s 1.5s 2 100s 599.999s 600 601s 1m30s 5m " +
			"5m0s 10m 11m 3600s 86400 86401 1h 24h 25h -1s 5x soon") {
			status := r.get("/instances?" + name + "=" + value).Code
			if got, want := pattern.MatchString(value), status != http.StatusUnprocessableEntity; got != want {
				t.Errorf("%s=%s: pattern matches: got %t, want %t (status %d)", name, value, got, want, status)
			}
		}
	}
}

func TestOpenAPI_BodySchemaHasTheValidationRules(t *testing.T) {
	b, err := json.Marshal(bodyMove.JSONSchema())
	testutil.Must(t, err)
	var s struct {
		Required   []string
		Properties map[string]struct {
			Type      any
			MaxLength int
			MinItems  int
		}
	}
	testutil.Must(t, json.Unmarshal(b, &s))
	wantEqual(t, "required fields", strings.Join(s.Required, " "), "old_position new_position")
	wantEqual(t, "maxLength of event_id", s.Properties["event_id"].MaxLength, 128)
	wantEqual(t, "minItems of old_position", s.Properties["old_position"].MinItems, 2)
}

func TestRoutes_UnknownPathsAndMethodsBehaveAsInFastAPI(t *testing.T) {
	r := newRig(t)
	for _, tt := range []struct {
		method, target string
		wantStatus     int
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
		t.Run(tt.method+" "+tt.target, func(t *testing.T) {
			w := r.send(tt.method, tt.target, "")
			wantResponse(t, w, tt.wantStatus)
			if tt.header != "" {
				wantHeader(t, w, tt.header, tt.value)
			}
		})
	}
}
