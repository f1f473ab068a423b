package servers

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
)

// mock is an MP server that answers as a test says, and keeps what it was asked.
type mock struct {
	directory.Server
	mu    sync.Mutex
	asked []string
}

func newMock(t testing.TB, id string, answer http.HandlerFunc) *mock {
	t.Helper()
	m := &mock{}
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			t.Error(err)
		}
		m.mu.Lock()
		m.asked = append(m.asked,
			strings.TrimSpace(fmt.Sprintf("%s %s %s %s", r.Method, r.RequestURI, r.Header.Get("Authorization"), body)))
		m.mu.Unlock()
		answer(w, r)
	}))
	t.Cleanup(s.Close)
	m.Server = server(t, id, s.Listener.Addr().String())
	return m
}

func server(t testing.TB, id, addr string) directory.Server {
	t.Helper()
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		t.Fatal(err)
	}
	n, err := strconv.ParseInt(port, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return directory.Server{Registration: directory.Registration{ID: id, IP: host, HTTPPort: n}}
}

func (m *mock) requests() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return append([]string(nil), m.asked...)
}

func says(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}
}

func newClient(t testing.TB, key string) *Client {
	c := NewClient(key, nil)
	t.Cleanup(c.Close)
	return c
}

var aKey = chunks.Key{Hash: []byte{1, 0xab}, Model: "m", Salt: "t", Rank: 16777472, Group: 3}

const aKeyJSON = `{"chunk_hash_hex":"01ab","model_name":"m","kv_rank":16777472,"object_group_id":3,"cache_salt":"t",` +
	`"tags":{}}`

func TestClient_Requests(t *testing.T) {
	m := newMock(t, "a", func(w http.ResponseWriter, r *http.Request) {
		switch r.Method {
		case "GET":
			says(200, `{"adapter":"fs","shared":true,"entries":[{"key":`+aKeyJSON+
				`,"size_bytes":7}],"next_page_token":null}`)(w, r)
		case "POST":
			says(202, `{"request_id":"job-1","chunks":2,"status":"submitted"}`)(w, r)
		default:
			says(200, `{"deleted":4,"skipped":1,"ok":true}`)(w, r)
		}
	})
	c, ctx, force := newClient(t, "first"), t.Context(), false
	if d, err := c.Delete(ctx, m.Server, Deletion{Keys: []chunks.Key{aKey}}); err != nil || d != (Deleted{4, 1}) {
		t.Error(d, err)
	}
	if _, err := c.Delete(ctx, m.Server,
		Deletion{Keys: []chunks.Key{aKey}, Tier: "all", Force: &force, Adapter: "fs"}); err != nil {
		t.Error(err)
	}
	if s, err := c.Prefetch(ctx, m.Server, Prompt{"m", 2, []int64{1, 2}, "t", ""}); err != nil ||
		s != (Submitted{"job-1", 2, "submitted"}) {
		t.Error(s, err)
	}
	if p, err := c.List(ctx, m.Server, "fs", "p&2", 500); err != nil || !p.Shared || p.Adapter != "fs" ||
		p.Next != "" || len(p.Entries) != 1 || fmt.Sprint(p.Entries[0]) != fmt.Sprint(Object{aKey, 7}) {
		t.Error(p, err)
	}
	if status, _, err := c.Prefetched(ctx, m.Server, "../a?b/c d"); err != nil || status != 200 {
		t.Error(status, err)
	}
	want := []string{
		`DELETE /cache/objects Bearer first {"keys":[` + aKeyJSON + `]}`,
		`DELETE /cache/objects Bearer first {"keys":[` + aKeyJSON + `],"tier":"all","force":false,"adapter":"fs"}`,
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

// TestClient_Failures: whatever a server does instead of its work is an error that says so.
func TestClient_Failures(t *testing.T) {
	elsewhere := newMock(t, "elsewhere", says(200, `{"deleted":1,"ok":true}`))
	for _, tt := range []struct {
		name   string
		answer http.HandlerFunc
		is     Failure
		says   string
	}{
		{"fails with 200", says(200, `{"deleted":0,"skipped":0,"ok":false,"error":"adapter timed out"}`), Refused,
			"adapter timed out"},
		{"refuses", says(400, `{"detail":"batch too large"}`), Refused, "400 Bad Request: batch too large"},
		{"refuses at length", says(500, strings.Repeat("ü", 1000)), Refused, "üü..."},
		{"no JSON", says(200, "no json"), BadAnswer, "no json"},
		{"other JSON", says(200, `{"a":1}`), BadAnswer, `{"a":1}`},
		{"no answer", says(204, ``), BadAnswer, "nothing more"},
		{"endless", func(w http.ResponseWriter, _ *http.Request) {
			for b := make([]byte, 1<<20); ; {
				if _, err := w.Write(b); err != nil {
					return
				}
			}
		}, BadAnswer, "more than"},
		{"redirects", func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, fmt.Sprintf("http://%s:%d/cache/objects", elsewhere.IP, elsewhere.HTTPPort),
				http.StatusTemporaryRedirect)
		}, Refused, "307"},
		{"hangs up", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, NoAnswer, "EOF"},
		{"hangs", func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }, NoAnswer, "in time"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := newMock(t, "a", tt.answer)
			wait := 20 * time.Second
			if tt.name == "hangs" {
				wait = 100 * time.Millisecond
			}
			ctx, cancel := context.WithTimeout(t.Context(), wait)
			defer cancel()
			var e *Error
			_, err := newClient(t, "k").Delete(ctx, m.Server, Deletion{Keys: []chunks.Key{aKey}})
			if !errors.As(err, &e) || e.Failure != tt.is || !strings.Contains(e.Why, tt.says) {
				t.Errorf("%#v, want failure %v with %q", err, tt.is, tt.says)
			}
			if n := len(m.requests()); n != 1 {
				t.Errorf("%v requests", n)
			}
		})
	}
	if got := elsewhere.requests(); len(got) > 0 {
		t.Errorf("a redirect was followed: %q", got)
	}
}

// TestClient_IdleConnections: LMCache's servers close a connection that was idle for 5 s. The client
// does it before, since a request that meets the end may have been carried out or not.
func TestClient_IdleConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, idle := NewClient("", nil), make(chan time.Duration, 1)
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
		_, err := c.Adapters(t.Context(), directory.Server{Registration: directory.Registration{IP: "mp", HTTPPort: 1}})
		if err != nil {
			t.Fatal(err)
		}
		if d := <-idle; d >= 5*time.Second {
			t.Errorf("closed after %v", d)
		}
	})
}

func TestClient_Unreachable(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	gone := server(t, "gone", l.Addr().String())
	l.Close()
	var e *Error
	if _, err := newClient(t, "").Delete(t.Context(), gone, Deletion{}); !errors.As(err, &e) ||
		e.Failure != Unreachable {
		t.Error(err)
	}
}

// TestClient_Address: what a server registered as its IP is a host, and nothing else.
func TestClient_Address(t *testing.T) {
	c := newClient(t, "")
	dialed := ""
	c.http.Transport.(*http.Transport).DialContext = func(_ context.Context, _, addr string) (net.Conn, error) {
		dialed = addr
		return nil, &net.OpError{Op: "dial", Err: errors.New("not in this test")}
	}
	for ip, want := range map[string]string{
		"10.0.0.1": "10.0.0.1:80", "::1": "[::1]:80", "[::1]": "[::1]:80", "h/a?b#": "h/a?b#:80",
	} {
		_, err := c.Delete(t.Context(), directory.Server{Registration: directory.Registration{IP: ip, HTTPPort: 80}},
			Deletion{})
		if dialed != want || err == nil {
			t.Errorf("%s: dialed %s, want %s; %v", ip, dialed, want, err)
		}
	}
}

// TestClient_Connections: a slow server gets only so many requests at once, over as many connections.
func TestClient_Connections(t *testing.T) {
	var mu sync.Mutex
	at, most, from := 0, 0, map[string]bool{}
	m := newMock(t, "a", func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		at++
		most, from[r.RemoteAddr] = max(most, at), true
		mu.Unlock()
		time.Sleep(5 * time.Millisecond)
		mu.Lock()
		at--
		mu.Unlock()
		says(200, `{"deleted":1,"ok":true}`)(w, r)
	})
	c := newClient(t, "")
	var all sync.WaitGroup
	for range 5 {
		for range 2 * maxPerServer {
			all.Go(func() {
				if _, err := c.Delete(t.Context(), m.Server, Deletion{}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
	}
	if most > maxPerServer || len(from) > 2*maxPerServer { // some may have been idle for too long
		t.Errorf("%d at once, %d connections", most, len(from))
	}
}
