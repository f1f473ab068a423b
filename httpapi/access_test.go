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
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/registry"
)

// withTokens enables authentication. The tokens "read", "operate" and "admin" have the roles of those names.
func withTokens(t testing.TB) func(*Options) {
	authenticator, err := access.New(access.Options{File: apidoc.AuthFile(t)})
	testutil.Must(t, err)
	return func(o *Options) { o.Access = authenticator }
}

// TestAccess_EveryRoute tests that only the health checks and metrics are open, and that every other route needs its
// role or a higher one.
func TestAccess_EveryRoute(t *testing.T) {
	r := newRig(t, withTokens(t))
	open := map[string]bool{"/healthz": true, "/readyz": true, "/servingz": true, "/metrics": true}
	needs := map[string]access.Role{ // Other routes need Read for GET, and otherwise Operate.
		"POST /admin/join": access.Admin, "POST /admin/leave": access.Admin, "POST /admin/transfer": access.Admin,
		"POST /admin/snapshot": access.Admin, "GET /admin/backup": access.Admin, "POST /admin/restore": access.Admin,
		"GET /env": access.Admin, "GET /threads": access.Admin, "GET /loglevel": access.Admin,
		"POST /lookup": access.Read, "POST /health": access.Read, "POST /check_finish": access.Read,
		"POST /query_instance":    access.Read,
		"POST /query_worker_info": access.Read, "POST /metrics/reset": access.Read, "POST /diagnose": access.Read,
		"POST /tokenize": access.Read, "POST /query": access.Read,
	}
	for _, rt := range append(r.s.Routes, replica.Route{Method: "GET", Path: "/nowhere"}) {
		t.Run(rt.Method+" "+rt.Path, func(t *testing.T) {
			path := strings.ReplaceAll(replica.PathVariable.ReplaceAllString(rt.Path, "x"), "//", "/")
			for _, method := range []string{rt.Method, "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"} {
				for _, token := range []string{"", "Bearer nobody"} {
					w := r.send(method, path, "", "Authorization", token)
					if got := w.Code == http.StatusUnauthorized; got == open[path] {
						t.Errorf("%s with token %q: got status %d, want 401: %t", method, token, w.Code, !open[path])
					}
				}
			}
			need := needs[rt.Method+" "+rt.Path]
			if need == access.Open {
				need = access.Operate
				if rt.Method == "GET" {
					need = access.Read
				}
			}
			for role := access.Read; role <= access.Admin; role++ {
				w := r.send(rt.Method, path, "", "Authorization", "Bearer "+role.String())
				wantForbidden := role < need && !open[path]
				if (w.Code == http.StatusForbidden) != wantForbidden || w.Code == http.StatusUnauthorized {
					t.Errorf("as %s: got %d %s, want no 401, and 403: %t", role, w.Code, w.Body, wantForbidden)
				}
			}
		})
	}
}

func TestAccess_BrowserGetsSignInPage(t *testing.T) {
	r := newRig(t, withTokens(t))
	wantResponse(t, r.send("GET", "/", "", "Accept", "text/html,*/*"), 401, "<html")
	for name, value := range map[string]string{"Authorization": "Basic b3BzOg==", "X-Forwarded-For": "10.0.0.1"} {
		t.Run("behind a proxy that sends "+name, func(t *testing.T) {
			wantResponse(t, r.send("GET", "/", "", "Accept", "text/html", name, value), 200, `data-needs-token="true"`)
		})
	}
}

func TestAccess_FollowerAndLeaderBothCheckTheRole(t *testing.T) {
	c := newFakeCluster(t, 2, withTokens(t))
	for role, status := range map[string]int{"read": 403, "operate": 200, "admin": 200} {
		t.Run("follower/role="+role, func(t *testing.T) {
			wantResponse(t, c.rigs[1].send("POST", "/clear", clearWithoutID, "Authorization", "Bearer "+role), status)
		})
	}
	for role, status := range map[string]int{"read": 403, "operate": 200, "": 200} {
		t.Run("leader/role="+role, func(t *testing.T) {
			req, err := http.NewRequest("POST", "http://leader/rest/clear", strings.NewReader(clearWithoutID))
			testutil.Must(t, err)
			req.Header.Set("Content-Type", "application/json")
			req.Header.Set("Kvctrl-Role", role)
			resp, err := c.sendTo(0, req)
			wantHTTPResponse(t, resp, err, status)
		})
	}
}

func TestAccess_RateLimitAppliesOnlyToWrites(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Pace = &access.RateLimiter{Rate: 0.001, Burst: 2} })
	r.exec.do = func(_ context.Context, c executor.Command) (registry.Event, error) {
		return registry.Event{ID: c.EventID, State: registry.EventDone}, nil
	}
	for range 2 {
		w := r.post("/clear", clearWithoutID)
		wantResponse(t, w, 200)
		wantHeader(t, w, "Retry-After", "")
	}
	w := r.post("/clear", clearWithoutID)
	wantResponse(t, w, 429)
	wantHeader(t, w, "Retry-After", "1000")
	wantResponse(t, r.post("/lookup", `{"tokens":[1]}`), 200)
}

func TestAccess_CrossOriginRequests(t *testing.T) {
	r := newRig(t)
	for _, tt := range []struct {
		name                            string
		method, path, body, contentType string
		want                            int
	}{
		{"write without a body", "POST", "/admin/snapshot", "", "", 403},
		{"plain text", "POST", "/lookup", `{"tokens":[1]}`, "text/plain", 403},
		{"no content type", "POST", "/lookup", `{"tokens":[1]}`, "", 403},
		// Cross-origin JSON needs a preflight, so the sender is the web UI behind a proxy, or not a browser.
		{"JSON", "POST", "/lookup", `{"tokens":[1]}`, "application/json; charset=utf-8", 200},
		{"preflight", "OPTIONS", "/lookup", "", "", 405},
		{"GET", "GET", "/instances", "", "", 200},
	} {
		for header, value := range map[string]string{"Origin": "http://elsewhere", "Sec-Fetch-Site": "cross-site"} {
			t.Run(tt.name+"/"+header, func(t *testing.T) {
				w := r.send(tt.method, tt.path, tt.body, header, value, "Content-Type", tt.contentType)
				wantResponse(t, w, tt.want)
				wantHeader(t, w, "Access-Control-Allow-Origin", "")
			})
		}
	}
}

// TestAccess_DNSRebinding tests that a server without authentication accepts a browser's writes only from origins that
// an attacker cannot point at it. TestHosts_Clients covers the Host header.
func TestAccess_DNSRebinding(t *testing.T) {
	open := newRig(t, func(o *Options) { o.PageNames = []string{"kv.example", ""} })
	secured := newRig(t, withTokens(t))
	for origin, trusted := range map[string]bool{
		"http://evil.example:9000":      false,
		"https://evil.example":          false,
		"http://sub.kv.example":         false,
		"http://127.0.0.1.evil.example": false,
		"null":                          false,
		"://":                           false,
		"":                              true,
		"http://kv.example:9000":        true,
		"https://KV.example.":           true,
		"http://localhost:9000":         true,
		"http://kvctrl:9000":            true,
		"http://10.0.0.1:9000":          true,
		"http://[fd00::1]:9000":         true,
	} {
		t.Run("origin="+origin, func(t *testing.T) {
			headers := []string{"Origin", origin, "Content-Type", "application/json"}
			for _, path := range []string{"/clear", "/pin"} {
				if w := open.send("POST", path, "{", headers...); trusted {
					wantResponse(t, w, 422) // The request has reached the JSON parser.
				} else {
					wantResponse(t, w, 403, "--page-names")
				}
			}
			wantResponse(t, open.send("GET", "/instances", "", headers...), 200)
			wantResponse(t, open.send("POST", "/lookup", `{"tokens":[1]}`, headers...), 200)
			wantResponse(t, open.send("POST", "/diagnose", `{"tokens":[1]}`, headers...), 200)
			w := secured.send("POST", "/lookup", `{"tokens":[1]}`, "Origin", origin, "Authorization", "Bearer read")
			wantResponse(t, w, 200)
		})
	}
}

// TestAccess_FastPath tests that the fast path serves lookups with a valid token, and leaves all others to net/http.
func TestAccess_FastPath(t *testing.T) {
	tw := newTwins(t, withTokens(t))
	for _, tt := range []struct {
		name, headers string
		wantFallbacks int64
	}{
		{"bearer token", "Authorization: Bearer read\r\n", 0},
		{"lower case", "authorization: bearer operate\r\n", 0},
		{"API key", "X-LMCache-API-Key: read\r\n", 0},
		{"unknown token and valid API key", "Authorization: Bearer nobody\r\nx-lmcache-api-key: admin\r\n", 0},
		{"no token", "", 1},
		{"unknown token", "Authorization: Bearer nobody\r\n", 1},
		{"two spaces", "Authorization: Bearer  read\r\n", 1},
		{"no scheme", "Authorization: read\r\n", 1},
		{"valid token after an unknown one", "Authorization: Bearer nobody\r\nAuthorization: Bearer read\r\n", 1},
		{"valid token after an empty one", "Authorization: \r\nAuthorization: Bearer read\r\n", 1},
	} {
		for route, request := range map[string]string{
			"lookup": lookupRequest(tt.headers, `{"tokens":[0,1]}`), "query": queryRequest(tt.headers, 5000),
		} {
			t.Run(tt.name+"/"+route, func(t *testing.T) {
				got := tw.ask(t, tt.wantFallbacks, request)
				wantEqual(t, "response", got, quicktest.Converse(t, tw.plain.s.Addr(), 0, request))
				wantEqual(t, "accepted", strings.HasPrefix(got, "HTTP/1.1 200"), tt.wantFallbacks == 0)
			})
		}
	}
}
