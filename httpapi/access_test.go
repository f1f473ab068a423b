package httpapi

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/quick/quicktest"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/registry"
)

// withTokens gives the clients read, operate and admin a token each, which is their name.
func withTokens(t testing.TB) func(*Options) {
	keeper, err := access.New(access.Options{File: apidoc.AuthFile(t)})
	if err != nil {
		t.Fatal(err)
	}
	return func(o *Options) { o.Access = keeper }
}

// TestAccess_EveryRoute: without a token, only the open paths answer, whatever the method; with
// one, the routes for its role and those below.
func TestAccess_EveryRoute(t *testing.T) {
	r := newRig(t, withTokens(t))
	open := map[string]bool{"/healthz": true, "/readyz": true, "/servingz": true, "/metrics": true}
	needs := map[string]access.Role{ // besides GET for read and others for operate
		"POST /admin/join": access.Admin, "POST /admin/leave": access.Admin, "POST /admin/transfer": access.Admin,
		"POST /admin/snapshot": access.Admin, "GET /admin/backup": access.Admin, "POST /admin/restore": access.Admin,
		"GET /env": access.Admin, "GET /threads": access.Admin, "GET /loglevel": access.Admin,
		"POST /lookup": access.Read, "POST /health": access.Read, "POST /check_finish": access.Read,
		"POST /query_instance":    access.Read,
		"POST /query_worker_info": access.Read, "POST /metrics/reset": access.Read, "POST /diagnose": access.Read,
		"POST /tokenize": access.Read, "POST /query": access.Read,
	}
	for _, rt := range append(r.s.Routes, replica.Route{Method: "GET", Path: "/nowhere"}) {
		path := strings.ReplaceAll(replica.PathVariable.ReplaceAllString(rt.Path, "x"), "//", "/")
		for _, method := range []string{rt.Method, "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"} {
			for _, token := range []string{"", "Bearer nobody"} {
				w := r.send(method, path, "", "Authorization", token)
				if refused := w.Code == http.StatusUnauthorized; refused == open[path] {
					t.Errorf("%s %s with token %q: %d", method, path, token, w.Code)
				}
			}
		}
		need := needs[rt.Method+" "+rt.Path]
		if need == access.Open {
			if need = access.Operate; rt.Method == "GET" {
				need = access.Read
			}
		}
		for role := access.Read; role <= access.Admin; role++ {
			w := r.send(rt.Method, path, "", "Authorization", "Bearer "+role.String())
			refused := w.Code == http.StatusForbidden
			if refused != (role < need && !open[path]) || w.Code == http.StatusUnauthorized {
				t.Errorf("%s %s as %s: %d %s", rt.Method, path, role, w.Code, w.Body)
			}
		}
	}
	w := r.send("GET", "/", "", "Accept", "text/html,*/*")
	if w.Code != http.StatusUnauthorized || !strings.Contains(w.Body.String(), "<html") {
		t.Errorf("a browser gets %d %.100s, and no page that asks for a token", w.Code, w.Body)
	}
	for name, value := range map[string]string{"Authorization": "Basic b3BzOg==", "X-Forwarded-For": "10.0.0.1"} {
		w := r.send("GET", "/", "", "Accept", "text/html", name, value)
		if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), `data-needs-token="true"`) {
			t.Errorf("behind a proxy that sends %s: got %d %.100s, want the sign-in page", name, w.Code, w.Body)
		}
	}
}

// TestAccess_Forwarded: the leader knows for whom a follower asks, and checks it as well.
func TestAccess_Forwarded(t *testing.T) {
	c := newSeveral(t, 2, withTokens(t))
	body := `{"instance_id":"a","location":"LocalCPUBackend"}`
	c.lead.Store(0)
	c.rigs[0].register("a", 0)
	c.rigs[1].register("a", 0)
	for role, want := range map[string]int{"read": 403, "operate": 200, "admin": 200} {
		if w := c.rigs[1].send("POST", "/clear", body, "Authorization", "Bearer "+role); w.Code != want {
			t.Errorf("as %s: %d %s", role, w.Code, w.Body)
		}
	}
	for role, want := range map[string]int{"read": 403, "operate": 200, "": 200} {
		req, err := http.NewRequest("POST", "http://leader/rest/clear", strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("Content-Type", "application/json")
		req.Header.Set("Kvctrl-Role", role)
		resp, err := c.ask(0, req)
		if err != nil {
			t.Fatal(err)
		}
		if resp.StatusCode != want {
			t.Errorf("forwarded as %q: %d", role, resp.StatusCode)
		}
	}
}

// TestAccess_Limits: a client that changes too much has to wait, and pages of other sites
// change nothing.
func TestAccess_Limits(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Pace = &access.RateLimiter{Rate: 0.001, Burst: 2} })
	r.exec.do = func(_ context.Context, c executor.Command) (registry.Event, error) {
		return registry.Event{ID: c.EventID, State: registry.EventDone}, nil
	}
	for i, want := range []int{200, 200, 429} {
		w := r.post("/clear", `{"instance_id":"a","location":"LocalCPUBackend"}`)
		if w.Code != want || (want == 429) != (w.Header().Get("Retry-After") == "1000") {
			t.Errorf("request %d: %d %s, retry after %q", i, w.Code, w.Body, w.Header().Get("Retry-After"))
		}
	}
	if w := r.post("/lookup", `{"tokens":[1]}`); w.Code != 200 {
		t.Errorf("a lookup: %d %s", w.Code, w.Body)
	}
	for _, c := range []struct {
		method, path, body, typ string
		want                    int
	}{
		{"POST", "/admin/snapshot", "", "", 403},
		{"POST", "/lookup", `{"tokens":[1]}`, "text/plain", 403},
		{"POST", "/lookup", `{"tokens":[1]}`, "", 403},
		// Browsers ask first, so this is our own page behind a proxy with another Host, or a program.
		{"POST", "/lookup", `{"tokens":[1]}`, "application/json; charset=utf-8", 200},
		{"OPTIONS", "/lookup", "", "", 405},
		{"GET", "/instances", "", "", 200},
	} {
		for _, from := range [][2]string{{"Origin", "http://elsewhere"}, {"Sec-Fetch-Site", "cross-site"}} {
			w := r.send(c.method, c.path, c.body, from[0], from[1], "Content-Type", c.typ)
			if w.Code != c.want || w.Header().Get("Access-Control-Allow-Origin") != "" {
				t.Errorf("%s %s %s from %s: %d %s", c.method, c.path, c.typ, from, w.Code, w.Body)
			}
		}
	}
}

// TestAccess_Names: without tokens, a page changes something only under a name that nobody else can point here.
func TestAccess_Names(t *testing.T) {
	r := newRig(t, func(o *Options) { o.PageNames = []string{"kv.example", ""} })
	safe := newRig(t, withTokens(t))
	for origin, want := range map[string]int{
		"http://evil.example:9000": 403, "https://evil.example": 403, "http://sub.kv.example": 403, "null": 403,
		"http://127.0.0.1.evil.example": 403, "://": 403,
		"": 200, "http://kv.example:9000": 200, "https://KV.example.": 200, "http://localhost:9000": 200,
		"http://kvctrl:9000":   200,
		"http://10.0.0.1:9000": 200, "http://[fd00::1]:9000": 200,
	} {
		for _, c := range [][3]string{{"POST", "/clear", "{"}, {"POST", "/pin", "{"}} {
			w := r.send(c[0], c[1], c[2], "Origin", origin, "Host", "evil.example:9000", "Content-Type",
				"application/json")
			refused := w.Code == 403
			if refused != (want == 403) || refused && !strings.Contains(w.Body.String(), "--page-names") {
				t.Errorf("%s %s from %q: %d %s", c[0], c[1], origin, w.Code, w.Body)
			}
		}
		for _, c := range [][3]string{
			{"GET", "/instances", ""}, {"POST", "/lookup", `{"tokens":[1]}`}, {"POST", "/diagnose", `{"tokens":[1]}`},
		} {
			w := r.send(c[0], c[1], c[2], "Origin", origin, "Host", "evil.example:9000", "Content-Type",
				"application/json")
			if w.Code != 200 {
				t.Errorf("%s %s, a read from %q: %d %s", c[0], c[1], origin, w.Code, w.Body)
			}
		}
		w := safe.send("POST", "/lookup", `{"tokens":[1]}`, "Origin", origin, "Authorization", "Bearer read",
			"Content-Type", "application/json")
		if w.Code != 200 {
			t.Errorf("with a token from %q: %d %s", origin, w.Code, w.Body)
		}
	}
}

// TestAccess_Lookups: whoever shows a token is answered the fast way, with the same bytes; all others as ever.
func TestAccess_Lookups(t *testing.T) {
	tw := newTwins(t, withTokens(t))
	for shown, handled := range map[string]int64{
		"Authorization: Bearer read\r\n":                               0,
		"authorization: bearer operate\r\n":                            0,
		"X-LMCache-API-Key: read\r\n":                                  0,
		"Authorization: Bearer nobody\r\nx-lmcache-api-key: admin\r\n": 0,
		"":                                 1,
		"Authorization: Bearer nobody\r\n": 1,
		"Authorization: Bearer  read\r\n":  1,
		"Authorization: read\r\n":          1,
		"Authorization: Bearer nobody\r\nAuthorization: Bearer read\r\n": 1,
		"Authorization: \r\nAuthorization: Bearer read\r\n":              1,
	} {
		for _, request := range []string{lookupRequest(shown, `{"tokens":[0,1]}`), queryRequest(shown, 5000)} {
			want := quicktest.Converse(t, tw.plain.s.Addr(), 0, request)
			got := tw.ask(t, handled, request)
			if got != want || (handled == 0) != strings.HasPrefix(got, "HTTP/1.1 200") {
				t.Errorf("with %q:\n%s\nwant:\n%s", shown, got, want)
			}
		}
	}
}
