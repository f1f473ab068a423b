package relay

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// securedCluster is a fake cluster that takes events only with one of its keys. The token "router" may only query.
type securedCluster struct {
	fakeCoordinator
	keysMu sync.Mutex
	keys   []string // none while the cluster is down; "" admits requests without a key
}

// accept replaces the cluster's keys. Without any, the cluster is down, as it is at the start of a test.
func (c *securedCluster) accept(keys ...string) {
	c.keysMu.Lock()
	defer c.keysMu.Unlock()
	c.keys = keys
}

func (c *securedCluster) serve(req *http.Request) (*http.Response, error) {
	c.keysMu.Lock()
	defer c.keysMu.Unlock()
	switch key := strings.TrimPrefix(req.Header.Get("Authorization"), "Bearer "); {
	case len(c.keys) == 0:
		return refusesConnection(req)
	case key == "router" && req.URL.Path != "/query":
		return respondsWith(403, `{"detail":"wrong role","code":"forbidden"}`)(req)
	case key != "router" && !slices.Contains(c.keys, key):
		return respondsWith(401, `{"detail":"wrong key","code":"unauthorized"}`)(req)
	case req.URL.Path == "/events":
		return c.respond(req)
	}
	return respondsWith(200, "{}")(req)
}

func withSecuredCluster(t *testing.T, relayKey string, test func(*testing.T, *securedCluster, *Relay)) {
	synctest.Test(t, func(t *testing.T) {
		c := &securedCluster{}
		test(t, c, newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{"a": c.serve}}, Options{Key: relayKey}))
	})
}

// wantStatus sends a request, such as "POST /events", to the relay.
func wantStatus(t *testing.T, r *Relay, want int, request, key, body string) {
	t.Helper()
	method, path, _ := strings.Cut(request, " ")
	req, w := httptest.NewRequestWithContext(t.Context(), method, path, strings.NewReader(body)), httptest.NewRecorder()
	if key != "" {
		req.Header.Set("Authorization", "Bearer "+key)
	}
	r.handler().ServeHTTP(w, req)
	if w.Code != want {
		t.Errorf("%s with the key %q: got %d %s, want %d", request, key, w.Code, w.Body, want)
	}
}

// restart returns a new relay with the same options, data directory and fake replicas.
func restart(t *testing.T, old *Relay) *Relay {
	t.Helper()
	r, err := New(old.Options)
	if err != nil {
		t.Fatal(err)
	}
	r.replicas.transport, r.spool = old.replicas.transport, mustOpen(t, r.DataDir, r.MaxBytes)
	return r
}

const heartbeat = "PUT /instances/mp-1/heartbeat"

// forbiddenBatch is the sequence number of a batch that must never reach the cluster. If it did, it would leave a gap.
const forbiddenBatch = 9

func TestAuth_OtherClientsNeitherBorrowNorReplaceTheKey(t *testing.T) {
	for _, relayKey := range []string{"server", "", "revoked"} {
		withSecuredCluster(t, relayKey, func(t *testing.T, c *securedCluster, r *Relay) {
			c.accept("server")
			wantStatus(t, r, 200, "POST /events", "server", eventBody(1))
			wantStatus(t, r, 401, "POST /events", "", eventBody(forbiddenBatch))
			wantStatus(t, r, 401, "POST /events", "revoked", eventBody(forbiddenBatch))
			wantStatus(t, r, 403, "POST /events", "router", eventBody(forbiddenBatch))
			for i := range 2 * maxCredentials {
				wantStatus(t, r, 401, "POST /events", fmt.Sprint("wrong-", i), eventBody(forbiddenBatch))
			}
			wantStatus(t, r, 200, "POST /query", "router", "{}")
			wantStatus(t, r, 200, "GET /instances", "", "")
			deliverAll(t, r)
			c.wantAllUpTo(t, 1)
			if n := r.counters.failedAttempts.Load(); n != 0 {
				t.Errorf("relay key %q: got %d failed deliveries, want 0", relayKey, n)
			}
		})
	}
}

// While the cluster is down, the relay acknowledges events with any key. Afterward, it delivers only those whose key
// the cluster accepts, even if the relay has restarted and must wait for the server to present its key again.
func TestAuth_OutageLosesOnlyUnauthorizedEvents(t *testing.T) {
	for _, tt := range []struct{ relayKey, serverKey string }{
		{relayKey: "k", serverKey: "k"},
		{relayKey: "old", serverKey: "new"},
		{relayKey: "", serverKey: "k"},
		{relayKey: "unused", serverKey: ""},
	} {
		for _, restarts := range []bool{false, true} {
			withSecuredCluster(t, tt.relayKey, func(t *testing.T, c *securedCluster, r *Relay) {
				wantStatus(t, r, 200, "POST /events", tt.serverKey, eventBody(1))
				if tt.serverKey != "" {
					wantStatus(t, r, 200, "POST /events", "wrong", eventBody(forbiddenBatch))
				}
				wantStatus(t, r, 200, "POST /events", tt.serverKey, eventBody(2))
				if restarts {
					r = restart(t, r)
					sendHeartbeat := func() { wantStatus(t, r, 200, heartbeat, tt.serverKey, "") }
					defer time.AfterFunc(5*time.Second, sendHeartbeat).Stop()
				}
				c.accept("old", tt.serverKey)
				if took := deliverAll(t, r); !restarts && took > 0 {
					t.Errorf("%+v: the wrong key delayed the queue by %s", tt, took)
				}
				c.wantAllUpTo(t, 2)
			})
		}
	}
}

func TestAuth_QueueSurvivesKeyRotation(t *testing.T) {
	withSecuredCluster(t, "old", func(t *testing.T, c *securedCluster, r *Relay) {
		c.accept("old")
		wantStatus(t, r, 200, heartbeat, "old", "")
		wantStatus(t, r, 200, "POST /events", "old", eventBody(1))
		c.accept("new")
		time.AfterFunc(5*time.Minute, func() { wantStatus(t, r, 200, heartbeat, "new", "") })
		deliverAll(t, r)
		c.wantAllUpTo(t, 1)
	})
}

// Events that were accepted without a key are still delivered once the cluster requires one. Later requests without a
// key are rejected, whether the cluster is up or down (no keys).
func TestAuth_FollowsAClusterThatEnablesAuthentication(t *testing.T) {
	for _, laterKeys := range [][]string{{"k"}, nil} {
		withSecuredCluster(t, "k", func(t *testing.T, c *securedCluster, r *Relay) {
			c.accept("")
			wantStatus(t, r, 200, "POST /events", "", eventBody(1))
			c.accept("k")
			time.Sleep(2 * acceptanceTTL)
			wantStatus(t, r, 200, heartbeat, "k", "")
			deliverAll(t, r)
			c.wantAllUpTo(t, 1)
			c.accept(laterKeys...)
			wantStatus(t, r, 401, "POST /events", "", eventBody(forbiddenBatch))
		})
	}
}

// A page that has pointed its name at the relay must not read with the MP server's key.
func TestRelay_RejectsPagesOfUnknownHosts(t *testing.T) {
	r := newTestRelay(t, &fakeReplicas{hosts: map[string]replicaFunc{"a": respondsWith(200, "{}")}}, Options{})
	defer r.replicas.close()
	for _, tt := range []struct {
		host, language string
		want           int
	}{{"evil.example:9300", "en", 403}, {"localhost:9300", "en", 200}, {"node.example:9300", "", 200}} {
		req, w := httptest.NewRequestWithContext(t.Context(), "GET", "/instances", nil), httptest.NewRecorder()
		req.Host = tt.host
		if tt.language != "" {
			req.Header.Set("Accept-Language", tt.language)
		}
		if r.handler().ServeHTTP(w, req); w.Code != tt.want {
			t.Errorf("%+v: got %d %s", tt, w.Code, w.Body)
		}
	}
}
