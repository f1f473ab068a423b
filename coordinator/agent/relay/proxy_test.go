package relay

import (
	"crypto/tls"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// noResponse is the status of a request that fails with an error.
const noResponse = 0

// proxyOutcome is the result of one proxied request.
type proxyOutcome struct {
	status    int
	requested string // the replicas that got the request, in order
	took      time.Duration
}

// proxyOnce sends a request, given as "METHOD path", to replicas with the given behaviors, named a, b and so on.
func proxyOnce(t *testing.T, request string, behaviors []replicaFunc) (proxyOutcome, error) {
	f := &fakeReplicas{hosts: map[string]replicaFunc{}}
	for i, behave := range behaviors {
		f.hosts[string(rune('a'+i))] = func(req *http.Request) (*http.Response, error) {
			if body, err := io.ReadAll(req.Body); string(body) != "{}" {
				t.Errorf("got body %q, %v; want {}", body, err)
			}
			return behave(req)
		}
	}
	r := newTestRelay(t, f, Options{})
	defer r.replicas.close()
	method, path, _ := strings.Cut(request, " ")
	req, err := http.NewRequestWithContext(t.Context(), method, "http://relay"+path, strings.NewReader("{}"))
	if err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	status := noResponse
	resp, err := r.replicas.RoundTrip(req)
	if err == nil {
		status = resp.StatusCode
		resp.Body.Close()
	}
	return proxyOutcome{status: status, requested: f.order(), took: time.Since(start)}, err
}

func TestProxy_HedgesAndRetriesOnlyWhenSafe(t *testing.T) {
	type behaviors = []replicaFunc
	ok := respondsWith(200, "ok")
	unknown := respondsWith(404, `{"error":"unknown instance x; re-register"}`)
	busy := respondsWith(503, `{"code":"unknown_outcome"}`)
	starting := respondsWith(503, `{"code":"starting"}`)
	for name, c := range map[string]struct {
		request  string
		replicas behaviors
		want     proxyOutcome
	}{
		"one replica hangs": {
			request: "PUT /instances/x/heartbeat", replicas: behaviors{hangs, ok, ok},
			want: proxyOutcome{status: 200, requested: "a b", took: hedgeDelay},
		},
		"two hang": {
			request: "PUT /config/chunk-size", replicas: behaviors{hangs, hangs, ok},
			want: proxyOutcome{status: 200, requested: "a b c", took: 2 * hedgeDelay},
		},
		"one is down": {
			request: "GET /instances", replicas: behaviors{refusesConnection, ok},
			want: proxyOutcome{status: 200, requested: "a b"},
		},
		"one has no leader": {
			request: "PUT /config/chunk-size", replicas: behaviors{starting, busy, ok},
			want: proxyOutcome{status: 200, requested: "a b c"},
		},
		"one does not know the server": {
			request: "PUT /instances/x/heartbeat", replicas: behaviors{unknown, ok},
			want: proxyOutcome{status: 200, requested: "a b"},
		},
		"none knows the server": {
			request: "PUT /instances/x/heartbeat", replicas: behaviors{unknown, unknown, unknown},
			want: proxyOutcome{status: 404, requested: "a b c"},
		},
		"one hangs, none knows": {
			request: "PUT /instances/x/heartbeat", replicas: behaviors{hangs, unknown, unknown},
			want: proxyOutcome{status: 404, requested: "a b c", took: 2 * hedgeDelay},
		},
		"a conflict is final": {
			request: "PUT /config/chunk-size", replicas: behaviors{respondsWith(409, ""), ok},
			want: proxyOutcome{status: 409, requested: "a"},
		},
		"a wrong key is final": {
			request: "GET /instances", replicas: behaviors{respondsWith(401, ""), ok},
			want: proxyOutcome{status: 401, requested: "a"},
		},
		"a GET gets one round": {
			request: "GET /readyz", replicas: behaviors{busy, busy},
			want: proxyOutcome{status: 503, requested: "a b"},
		},
		"all hang": {
			request: "PUT /instances/x/heartbeat", replicas: behaviors{hangs, hangs},
			want: proxyOutcome{status: noResponse, requested: "a b", took: proxyTimeout},
		},
		"a pin with unknown outcome": {
			request: "POST /cache/pins", replicas: behaviors{busy, ok},
			want: proxyOutcome{status: 503, requested: "a"},
		},
		"a pin that was not executed": {
			request: "POST /cache/pins", replicas: behaviors{starting, refusesConnection, ok},
			want: proxyOutcome{status: 200, requested: "a b c"},
		},
		"a pin after a reset": {
			request: "POST /cache/pins", replicas: behaviors{resetsConnection, ok},
			want: proxyOutcome{status: noResponse, requested: "a"},
		},
		"a registration is sent again": {
			request: "POST /instances", replicas: behaviors{resetsConnection, ok},
			want: proxyOutcome{status: 200, requested: "a b"},
		},
		"a lookup that hangs": {
			request: "POST /directory/lookup", replicas: behaviors{hangs, ok},
			want: proxyOutcome{status: 200, requested: "a b", took: hedgeDelay},
		},
		"an unknown path, everywhere": {
			request: "GET /nothing", replicas: behaviors{unknown, unknown},
			want: proxyOutcome{status: 404, requested: "a b"},
		},
		"one replica returns 500": {
			request: "GET /instances", replicas: behaviors{respondsWith(500, ""), ok},
			want: proxyOutcome{status: 200, requested: "a b"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				if got, err := proxyOnce(t, c.request, c.replicas); got != c.want {
					t.Errorf("got %+v with error %v, want %+v", got, err, c.want)
				}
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

// The server closes a request's body when the response begins, which can be as soon as its last byte has been sent.
func TestProxy_DoesNotReadBeyondALargeBody(t *testing.T) {
	const size = maxReplayBytes + 100
	replica := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if n, err := io.Copy(io.Discard, req.Body); n != size || err != nil {
			t.Errorf("the replica got %d bytes and the error %v, want %d bytes", n, err, size)
		}
	}))
	defer replica.Close()
	base, err := url.Parse(replica.URL)
	if err != nil {
		t.Fatal(err)
	}
	replicas := newReplicaSet([]*url.URL{base}, "", func() *tls.Config { return nil })
	defer replicas.close()

	const beyond = "beyond the declared length"
	body := strings.NewReader(strings.Repeat("x", size) + beyond)
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "/directory/lookup", body)
	if err != nil {
		t.Fatal(err)
	}
	req.ContentLength = size
	resp, err := replicas.RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	if body.Len() != len(beyond) {
		t.Errorf("the relay has read %d bytes beyond the body", len(beyond)-body.Len())
	}
}
