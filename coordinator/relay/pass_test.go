package relay

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestPass(t *testing.T) {
	type answers = []func(*http.Request) (*http.Response, error)
	ok, unknown := says(200, "ok"), says(404, `{"error":"unknown instance x; re-register"}`)
	busy, starting := says(503, `{"code":"unknown_outcome"}`), says(503, `{"code":"starting"}`)
	for name, c := range map[string]struct {
		request  string
		replicas answers
		status   int // 0: none
		asked    string
		took     time.Duration
	}{
		"one replica hangs": {"PUT /instances/x/heartbeat", answers{hangs, ok, ok}, 200, "a b", patience},
		"two hang": {"PUT /config/chunk-size", answers{hangs, hangs, ok}, 200, "a b c",
			2 * patience},
		"one is gone":                  {"GET /instances", answers{refuses, ok}, 200, "a b", 0},
		"one has no leader":            {"PUT /config/chunk-size", answers{starting, busy, ok}, 200, "a b c", 0},
		"one does not know the server": {"PUT /instances/x/heartbeat", answers{unknown, ok}, 200, "a b", 0},
		"none knows the server": {"PUT /instances/x/heartbeat", answers{unknown, unknown, unknown},
			404, "a b c", 0},
		"one hangs, none knows": {"PUT /instances/x/heartbeat", answers{hangs, unknown, unknown}, 404, "a b c",
			2 * patience},
		"a conflict is an answer":        {"PUT /config/chunk-size", answers{says(409, ""), ok}, 409, "a", 0},
		"a wrong key is an answer":       {"GET /instances", answers{says(401, ""), ok}, 401, "a", 0},
		"none is ready, for a reader":    {"GET /readyz", answers{busy, busy}, 503, "a b", 0},
		"all hang":                       {"PUT /instances/x/heartbeat", answers{hangs, hangs}, 0, "a b", hold},
		"a pin is not done twice":        {"POST /cache/pins", answers{busy, ok}, 503, "a", 0},
		"a pin that nobody began":        {"POST /cache/pins", answers{starting, refuses, ok}, 200, "a b c", 0},
		"a pin that may have been done":  {"POST /cache/pins", answers{resets, ok}, 0, "a", 0},
		"a registration is sent again":   {"POST /instances", answers{resets, ok}, 200, "a b", 0},
		"a lookup that hangs":            {"POST /directory/lookup", answers{hangs, ok}, 200, "a b", patience},
		"an unknown path, everywhere":    {"GET /nothing", answers{says(404, ""), says(404, "")}, 404, "a b", 0},
		"an error of one replica's bugs": {"GET /instances", answers{says(500, ""), ok}, 200, "a b", 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := &fleet{hosts: map[string]func(*http.Request) (*http.Response, error){}}
				for i, a := range c.replicas {
					f.hosts[string(rune('a'+i))] = func(req *http.Request) (*http.Response, error) {
						if body, err := io.ReadAll(req.Body); string(body) != "{}" {
							t.Errorf("the body is %q, %v", body, err)
						}
						return a(req)
					}
				}
				r := onFleet(t, f, Options{})
				method, path, _ := strings.Cut(c.request, " ")
				req, err := http.NewRequestWithContext(t.Context(), method, "http://relay"+path,
					strings.NewReader("{}"))
				if err != nil {
					t.Fatal(err)
				}
				began, status := time.Now(), 0
				resp, err := r.replicas.RoundTrip(req)
				if err == nil {
					status = resp.StatusCode
					resp.Body.Close()
				}
				if took := time.Since(began); status != c.status || f.order() != c.asked || took != c.took {
					t.Errorf("%d, %v after %s from %q; want %d after %s from %q", status, err, took, f.order(),
						c.status, c.took, c.asked)
				}
				r.replicas.close()
			})
		})
	}
}

// A short outage is not noticed by a heartbeat.
func TestPass_WaitsForAReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		end := time.Now().Add(3 * time.Second)
		each := func(req *http.Request) (*http.Response, error) {
			if time.Now().Before(end) {
				return refuses(req)
			}
			return says(200, "ok")(req)
		}
		r := onFleet(t, &fleet{hosts: map[string]func(*http.Request) (*http.Response, error){"a": each, "b": each}},
			Options{})
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPut,
			"http://relay/instances/x/heartbeat", http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		resp, err := r.replicas.RoundTrip(req)
		if err != nil || resp.StatusCode != 200 || time.Since(end) > longPause {
			t.Errorf("%v, %v, %s after the end", resp, err, time.Since(end))
		}
		resp.Body.Close()
		r.replicas.close()
	})
}
