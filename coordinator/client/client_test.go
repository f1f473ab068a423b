package client

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// httpMock is an MP server on loopback that responds with a given handler and records its requests.
type httpMock struct {
	directory.Server
	mu       sync.Mutex
	received []string
}

func newHTTPMock(t testing.TB, id string, handler http.HandlerFunc) *httpMock {
	t.Helper()
	m := &httpMock{}
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			t.Error(err)
		}
		m.mu.Lock()
		m.received = append(m.received,
			strings.TrimSpace(fmt.Sprintf("%s %s %s %s", r.Method, r.RequestURI, r.Header.Get("Authorization"), body)))
		m.mu.Unlock()
		handler(w, r)
	}))
	t.Cleanup(s.Close)
	m.Server = serverAt(t, id, s.Listener.Addr().String())
	return m
}

func serverAt(t testing.TB, id, addr string) directory.Server {
	t.Helper()
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		t.Fatal(err)
	}
	n, err := strconv.ParseInt(port, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return directory.Server{ID: id, IP: host, HTTPPort: n}
}

func (m *httpMock) requests() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return append([]string(nil), m.received...)
}

func respondWith(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}
}

func newClient(t testing.TB, key string) *Client {
	c := New(key, nil)
	t.Cleanup(c.Close)
	return c
}

var sampleKey = chunks.Key{Hash: []byte{1, 0xab}, Model: "m", Salt: "t", Rank: 16777472, Group: 3}

const sampleKeyJSON = `{"chunk_hash_hex":"01ab","model_name":"m","kv_rank":16777472,"object_group_id":3,` +
	`"cache_salt":"t","tags":{}}`

func TestClient_SendsRequestsInLMCacheFormat(t *testing.T) {
	m := newHTTPMock(t, "a", func(w http.ResponseWriter, r *http.Request) {
		switch r.Method {
		case "GET":
			respondWith(200, `{"adapter":"fs","shared":true,"entries":[{"key":`+sampleKeyJSON+
				`,"size_bytes":7}],"next_page_token":null}`)(w, r)
		case "POST":
			respondWith(202, `{"request_id":"job-1","chunks":2,"status":"submitted"}`)(w, r)
		default:
			respondWith(200, `{"deleted":4,"skipped":1,"ok":true}`)(w, r)
		}
	})
	c, ctx, force := newClient(t, "first"), t.Context(), false
	d, err := c.Delete(ctx, m.Server, plan.Deletion{Keys: []chunks.Key{sampleKey}})
	if err != nil || d != (Deleted{Deleted: 4, Skipped: 1}) {
		t.Errorf("Delete: got %+v, %v, want 4 deleted and 1 skipped", d, err)
	}
	if _, err := c.Delete(ctx, m.Server,
		plan.Deletion{Keys: []chunks.Key{sampleKey}, Tier: "all", Force: &force, Adapter: "fs"}); err != nil {
		t.Error(err)
	}
	prompt := plan.Prompt{Model: "m", WorldSize: 2, Tokens: []int64{1, 2}, Salt: "t"}
	if s, err := c.Prefetch(ctx, m.Server, prompt); err != nil ||
		s != (Submitted{"job-1", 2, "submitted"}) {
		t.Errorf("Prefetch: got %+v, %v, want job-1 submitted", s, err)
	}
	if p, err := c.List(ctx, m.Server, "fs", "p&2", 500); err != nil || !p.Shared || p.Adapter != "fs" ||
		p.Next != "" || len(p.Entries) != 1 || fmt.Sprint(p.Entries[0]) != fmt.Sprint(Object{sampleKey, 7}) {
		t.Errorf("List: got %+v, %v, want one key in the shared pool fs", p, err)
	}
	if status, _, err := c.Prefetched(ctx, m.Server, "../a?b/c d"); err != nil || status != 200 {
		t.Errorf("Prefetched: got %d, %v, want 200", status, err)
	}
	want := []string{
		`DELETE /cache/objects Bearer first {"keys":[` + sampleKeyJSON + `]}`,
		`DELETE /cache/objects Bearer first {"keys":[` + sampleKeyJSON + `],"tier":"all","force":false,"adapter":"fs"}`,
		`POST /cache/prefetches Bearer first {"model_name":"m","world_size":2,"token_ids":[1,2],"cache_salt":"t"}`,
		`GET /cache/objects?adapter=fs&page_size=500&page_token=p%262 Bearer first`,
		`GET /cache/prefetches/..%2Fa%3Fb%2Fc%20d Bearer first`,
	}
	for i, got := range m.requests() {
		if got != want[i] {
			t.Errorf("sent %s\nwant %s", got, want[i])
		}
	}
}

func TestClient_ClassifiesFailuresAndNeverRetries(t *testing.T) {
	elsewhere := newHTTPMock(t, "elsewhere", respondWith(200, `{"deleted":1,"ok":true}`))
	for _, tt := range []struct {
		name        string
		handler     http.HandlerFunc
		want        plan.Failure
		wantMessage string
	}{
		{"fails with 200", respondWith(200, `{"deleted":0,"skipped":0,"ok":false,"error":"adapter timed out"}`),
			plan.Rejected, "adapter timed out"},
		{"refuses", respondWith(400, `{"detail":"batch too large"}`), plan.Rejected,
			"400 Bad Request: batch too large"},
		{"refuses at length", respondWith(500, strings.Repeat("ü", 1000)), plan.Rejected, "üü..."},
		{"no JSON", respondWith(200, "no json"), plan.BadResponse, "no json"},
		{"other JSON", respondWith(200, `{"a":1}`), plan.BadResponse, `{"a":1}`},
		{"no answer", respondWith(204, ``), plan.BadResponse, "empty body"},
		{"endless", func(w http.ResponseWriter, _ *http.Request) {
			for b := make([]byte, 1<<20); ; {
				if _, err := w.Write(b); err != nil {
					return
				}
			}
		}, plan.BadResponse, "exceeds the limit"},
		{"redirects", func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, fmt.Sprintf("http://%s:%d/cache/objects", elsewhere.IP, elsewhere.HTTPPort),
				http.StatusTemporaryRedirect)
		}, plan.Rejected, "307"},
		{"hangs up", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, plan.NoResponse, "EOF"},
		{"hangs", func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }, plan.NoResponse, "timed out"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := newHTTPMock(t, "a", tt.handler)
			wait := 20 * time.Second
			if tt.name == "hangs" {
				wait = 100 * time.Millisecond
			}
			ctx, cancel := context.WithTimeout(t.Context(), wait)
			defer cancel()
			var e *Error
			_, err := newClient(t, "k").Delete(ctx, m.Server, plan.Deletion{Keys: []chunks.Key{sampleKey}})
			if !errors.As(err, &e) || e.Failure != tt.want || !strings.Contains(e.Why, tt.wantMessage) {
				t.Errorf("got %#v, want failure %v with %q", err, tt.want, tt.wantMessage)
			}
			if n := len(m.requests()); n != 1 {
				t.Errorf("got %v requests, want 1", n)
			}
		})
	}
	if got := elsewhere.requests(); len(got) > 0 {
		t.Errorf("a redirect was followed: %q", got)
	}
}

// LMCache closes a connection after 5 s of idleness. A request that races with that has an unknown outcome.
func TestClient_ClosesIdleConnectionsBeforeTheServerDoes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, idle := New("", nil), make(chan time.Duration, 1)
		c.http.Transport.(*http.Transport).DialContext = func(context.Context, string, string) (net.Conn, error) {
			here, there := net.Pipe()
			go func() {
				in := bufio.NewReader(there)
				if _, err := http.ReadRequest(in); err != nil {
					t.Error(err)
				}
				_, err := io.WriteString(there, "HTTP/1.1 200 OK\r\nContent-Length: 15\r\n\r\n{\"adapters\":[]}")
				if err != nil {
					t.Error(err)
				}
				answered := time.Now()
				_, _ = in.ReadByte()
				idle <- time.Since(answered)
				there.Close()
			}()
			return here, nil
		}
		_, err := c.Adapters(t.Context(), directory.Server{IP: "mp", HTTPPort: 1})
		if err != nil {
			t.Fatal(err)
		}
		if d := <-idle; d >= 5*time.Second {
			t.Errorf("the client closed the idle connection after %v, want less than 5s", d)
		}
	})
}

func TestClient_RefusedConnectionMeansNotSent(t *testing.T) {
	gone := serverAt(t, "gone", testutil.ClosedAddr(t))
	var e *Error
	if _, err := newClient(t, "").Delete(t.Context(), gone, plan.Deletion{}); !errors.As(err, &e) ||
		e.Failure != plan.Unreachable {
		t.Errorf("got %v, want an Unreachable error", err)
	}
}

func TestClient_SendsNothingToServerThatIsNotRegistered(t *testing.T) {
	c := newClient(t, "")
	c.http.Transport.(*http.Transport).DialContext = func(_ context.Context, _, addr string) (net.Conn, error) {
		t.Errorf("dialed %q, want no connection", addr)
		return nil, errors.New("not in this test")
	}
	_, err := c.Delete(t.Context(), directory.Server{}, plan.Deletion{})
	if e, ok := errors.AsType[*Error](err); !ok || e.Failure != plan.Unreachable {
		t.Errorf("got %v, want an Unreachable error", err)
	}
}

func TestClient_UsesRegisteredIPOnlyAsHost(t *testing.T) {
	c := newClient(t, "")
	dialed := ""
	c.http.Transport.(*http.Transport).DialContext = func(_ context.Context, _, addr string) (net.Conn, error) {
		dialed = addr
		return nil, &net.OpError{Op: "dial", Err: errors.New("not in this test")}
	}
	for ip, want := range map[string]string{
		"10.0.0.1": "10.0.0.1:80", "::1": "[::1]:80", "[::1]": "[::1]:80", "h/a?b#": "h/a?b#:80",
	} {
		_, err := c.Delete(t.Context(), directory.Server{IP: ip, HTTPPort: 80},
			plan.Deletion{})
		if dialed != want || err == nil {
			t.Errorf("%s: dialed %s, want %s; %v", ip, dialed, want, err)
		}
	}
}

func TestClient_LimitsConnectionsPerServer(t *testing.T) {
	var mu sync.Mutex
	inFlight, peak, clients := 0, 0, map[string]bool{}
	m := newHTTPMock(t, "a", func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		inFlight++
		peak = max(peak, inFlight)
		clients[r.RemoteAddr] = true
		mu.Unlock()
		time.Sleep(5 * time.Millisecond)
		mu.Lock()
		inFlight--
		mu.Unlock()
		respondWith(200, `{"deleted":1,"ok":true}`)(w, r)
	})
	c := newClient(t, "")
	var all sync.WaitGroup
	for range 5 {
		for range 2 * maxConnsPerServer {
			all.Go(func() {
				if _, err := c.Delete(t.Context(), m.Server, plan.Deletion{}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
	}
	if peak > maxConnsPerServer || len(clients) > 2*maxConnsPerServer { // Idle connections may be replaced.
		t.Errorf("got %d concurrent requests over %d connections, want at most %d over %d",
			peak, len(clients), maxConnsPerServer, 2*maxConnsPerServer)
	}
}
