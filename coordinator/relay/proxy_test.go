package relay

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestProxy_HedgesAndRetriesOnlyWhenSafe(t *testing.T) {
	type behaviors = []replicaFunc
	ok, unknown := respondsWith(200, "ok"), respondsWith(404, `{"error":"unknown instance x; re-register"}`)
	busy, starting := respondsWith(503, `{"code":"unknown_outcome"}`), respondsWith(503, `{"code":"starting"}`)
	for name, c := range map[string]struct {
		request   string
		replicas  behaviors
		status    int // 0 means no response
		requested string
		took      time.Duration
	}{
		"one replica hangs": {"PUT /instances/x/heartbeat", behaviors{hangs, ok, ok}, 200, "a b", hedgeDelay},
		"two hang": {"PUT /config/chunk-size", behaviors{hangs, hangs, ok}, 200, "a b c",
			2 * hedgeDelay},
		"one is down":                  {"GET /instances", behaviors{refusesConnection, ok}, 200, "a b", 0},
		"one has no leader":            {"PUT /config/chunk-size", behaviors{starting, busy, ok}, 200, "a b c", 0},
		"one does not know the server": {"PUT /instances/x/heartbeat", behaviors{unknown, ok}, 200, "a b", 0},
		"none knows the server": {"PUT /instances/x/heartbeat", behaviors{unknown, unknown, unknown},
			404, "a b c", 0},
		"one hangs, none knows": {"PUT /instances/x/heartbeat", behaviors{hangs, unknown, unknown}, 404, "a b c",
			2 * hedgeDelay},
		"a conflict is final":        {"PUT /config/chunk-size", behaviors{respondsWith(409, ""), ok}, 409, "a", 0},
		"a wrong key is final":       {"GET /instances", behaviors{respondsWith(401, ""), ok}, 401, "a", 0},
		"a GET gets one round":       {"GET /readyz", behaviors{busy, busy}, 503, "a b", 0},
		"all hang":                   {"PUT /instances/x/heartbeat", behaviors{hangs, hangs}, 0, "a b", proxyTimeout},
		"a pin with unknown outcome": {"POST /cache/pins", behaviors{busy, ok}, 503, "a", 0},
		"a pin that was not executed": {"POST /cache/pins", behaviors{starting, refusesConnection, ok},
			200, "a b c", 0},
		"a pin after a reset":          {"POST /cache/pins", behaviors{resetsConnection, ok}, 0, "a", 0},
		"a registration is sent again": {"POST /instances", behaviors{resetsConnection, ok}, 200, "a b", 0},
		"a lookup that hangs":          {"POST /directory/lookup", behaviors{hangs, ok}, 200, "a b", hedgeDelay},
		"an unknown path, everywhere":  {"GET /nothing", behaviors{unknown, unknown}, 404, "a b", 0},
		"one replica returns 500":      {"GET /instances", behaviors{respondsWith(500, ""), ok}, 200, "a b", 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := &fakeReplicas{hosts: map[string]replicaFunc{}}
				for i, a := range c.replicas {
					f.hosts[string(rune('a'+i))] = func(req *http.Request) (*http.Response, error) {
						if body, err := io.ReadAll(req.Body); string(body) != "{}" {
							t.Errorf("got body %q, %v; want {}", body, err)
						}
						return a(req)
					}
				}
				r := newTestRelay(t, f, Options{})
				method, path, _ := strings.Cut(c.request, " ")
				req, err := http.NewRequestWithContext(t.Context(), method, "http://relay"+path,
					strings.NewReader("{}"))
				if err != nil {
					t.Fatal(err)
				}
				start, status := time.Now(), 0
				resp, err := r.replicas.RoundTrip(req)
				if err == nil {
					status = resp.StatusCode
					resp.Body.Close()
				}
				if took := time.Since(start); status != c.status || f.order() != c.requested || took != c.took {
					t.Errorf("got %d, %v after %s from %q; want %d after %s from %q",
						status, err, took, f.order(), c.status, c.took, c.requested)
				}
				r.replicas.close()
			})
		})
	}
}

func TestProxy_RetriesThroughShortOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		end := time.Now().Add(3 * time.Second)
		respond := func(req *http.Request) (*http.Response, error) {
			if time.Now().Before(end) {
				return refusesConnection(req)
			}
			return respondsWith(200, "ok")(req)
		}
		r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{"a": respond, "b": respond}},
			Options{})
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPut,
			"http://relay/instances/x/heartbeat", http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		resp, err := r.replicas.RoundTrip(req)
		if err != nil || resp.StatusCode != 200 || time.Since(end) > maxBackoff {
			t.Errorf("got %v, %v at %s after the outage; want 200 within maxBackoff", resp, err, time.Since(end))
		}
		resp.Body.Close()
		r.replicas.close()
	})
}
