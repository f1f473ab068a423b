package peer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// TestPort_NonMembersMayOnlyJoin tests that only the join and bootstrap paths are allowed if either side is not in a
// cluster.
func TestPort_NonMembersMayOnlyJoin(t *testing.T) {
	paths := []func(*Port){handleBelow("/rest/", func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("got a request for %s, want it refused", r.URL.Path)
	})}
	for _, path := range []string{PathJoin, PathFound + "agree", "/cluster/found", "/cluster/secret"} {
		paths = append(paths,
			handle(path, func(context.Context, Identity, []byte) ([]byte, error) { return []byte(path), nil }))
	}
	member := startPort(t, Config{}, "n1", "c", paths...)
	empty, otherEmpty := startPort(t, Config{}, "n2", "", paths...), startPort(t, Config{}, "n3", "", paths...)
	for _, tt := range []struct {
		name     string
		from, to testPort
	}{
		{"non-member to member", empty, member},
		{"member to non-member", member, empty},
		{"between non-members", empty, otherEmpty},
	} {
		for path, allowed := range map[string]bool{
			PathJoin: true, PathFound + "agree": true, "/cluster/found": false, "/cluster/secret": false,
			"/rest/pin": false,
		} {
			b, err := tt.from.Call(testContext(t), tt.to.target(), path, nil)
			var e *Error
			wasServed := err == nil && string(b) == path
			wasRefused := errors.As(err, &e) && e.Code == codeCluster
			if wasServed != allowed || wasRefused == allowed {
				t.Errorf("%s, %s: got %q, %v, want allowed: %t", tt.name, path, b, err, allowed)
			}
		}
	}
	// After joining, the node may use all paths, but can never change its cluster.
	if err := empty.cluster.Enter("c"); err != nil {
		t.Fatal(err)
	}
	if _, err := empty.Call(testContext(t), member.target(), "/cluster/secret", nil); err != nil {
		t.Errorf("call after joining: got %v, want success", err)
	}
	if err := empty.cluster.Enter("other"); err == nil || empty.cluster.ID() != "c" {
		t.Errorf("entering a second cluster: got %v, want an error and no change", err)
	}
}

// TestPort_HandleBelow tests that a forwarded request reaches the handler with the longest matching prefix, with its
// method, URL, body and sender.
func TestPort_HandleBelow(t *testing.T) {
	echo := func(name string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			b, err := io.ReadAll(r.Body)
			from, ok := Sender(r.Context())
			fmt.Fprintf(w, "%s %s %s %q %v from %s %v", name, r.Method, r.URL.RequestURI(), b, err, from.NodeID, ok)
		}
	}
	server := startPort(t, Config{}, "n1", "c", handleBelow("/rest/", echo("rest")),
		handleBelow("/rest/admin/", echo("admin")))
	client := startPort(t, Config{}, "n2", "c")
	for path, want := range map[string]string{
		"/rest/pin?a=b":     `rest PUT /rest/pin?a=b "body" <nil> from n2 true`,
		"/rest/admin/x":     `admin PUT /rest/admin/x "body" <nil> from n2 true`,
		"/rest/a%2F..%2Fb/": `rest PUT /rest/a%2F..%2Fb/ "body" <nil> from n2 true`,
	} {
		r, err := http.NewRequestWithContext(testContext(t), http.MethodPut, "http://elsewhere"+path,
			strings.NewReader("body"))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := client.Forward(r, server.target())
		if err != nil {
			t.Fatal(err)
		}
		b, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || string(b) != want {
			t.Errorf("%s: got %s, %v, want %s", path, b, err, want)
		}
		if r.URL.Host != "elsewhere" {
			t.Errorf("host of the caller's request: got %q, want it unchanged", r.URL.Host)
		}
	}
}

// TestPort_ForwardsDoNotBlockCalls tests that calls succeed while all connections for forwarded requests are busy.
func TestPort_ForwardsDoNotBlockCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		release, started := make(chan struct{}), make(chan struct{})
		server := startPort(t, Config{Network: net.Host("n1"), Listen: "n1:1"}, "n1", "c",
			handleBelow("/rest/", func(http.ResponseWriter, *http.Request) { started <- struct{}{}; <-release }),
			handle("/x/log", func(context.Context, Identity, []byte) ([]byte, error) { return nil, nil }))
		client := startPort(t, Config{Network: net.Host("n2"), Listen: "n2:1"}, "n2", "c")
		done := make(chan error, MaxForwardConns+1)
		for range MaxForwardConns + 1 {
			go func() { done <- forward(client, server.target()) }()
		}
		for range MaxForwardConns {
			select {
			case <-started:
			case err := <-done:
				t.Fatalf("forwarded request: got result %v, want it to block", err)
			}
		}
		for range 2 * maxCallConns {
			if _, err := client.Call(testContext(t), server.target(), "/x/log", nil); err != nil {
				t.Fatal(err)
			}
		}
		close(release)
		<-started // the last one has waited for a connection
		for range MaxForwardConns + 1 {
			if err := <-done; err != nil {
				t.Error(err)
			}
		}
	})
}

// TestPort_BurstOfForwards tests that the leader closes no connection when all followers fill their pools at once, and
// that their dials to an unreachable former leader delay nothing.
func TestPort_BurstOfForwards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const followers = 4
		net := memnet.New(1)
		var arrived atomic.Int64
		release := make(chan struct{})
		leader := startPort(t, Config{Network: net.Host("leader"), Listen: "leader:1"}, "leader", "c",
			handleBelow("/rest/", func(http.ResponseWriter, *http.Request) { arrived.Add(1); <-release }))
		var requests sync.WaitGroup
		for i := range followers {
			name := fmt.Sprint("follower", i)
			net.Delay(name, "leader", time.Millisecond, 0)
			net.Cut(name, "former")
			follower := startPort(t, Config{Network: net.Host(name), Listen: name + ":1"}, name, "c")
			for _, to := range []Target{{"former", "former:1"}, leader.target()} {
				for range MaxForwardConns {
					requests.Go(func() { _ = forward(follower, to) })
				}
				synctest.Wait()
			}
		}
		began := time.Now()
		time.Sleep(time.Second)
		if got, want := arrived.Load(), int64(followers*MaxForwardConns); got != want {
			t.Errorf("got %d requests at the leader after a second, want %d", got, want)
		}
		close(release)
		requests.Wait()
		if took := time.Since(began); took > helloTimeout {
			t.Errorf("the requests to the former leader failed after %v, want at most %v", took, helloTimeout)
		}
	})
}

// forward sends an empty request to a replica's /rest/ handler.
func forward(from testPort, to Target) error {
	r, err := http.NewRequestWithContext(context.Background(), http.MethodGet, "http://x/rest/", nil)
	if err != nil {
		return err
	}
	response, err := from.Forward(r, to)
	if err != nil {
		return err
	}
	return response.Body.Close()
}

// TestPort_CancelsHandlers tests that a handler's context is canceled when the caller gives up or the port closes. The
// caller must not get ErrUnreachable, because the request was sent.
func TestPort_CancelsHandlers(t *testing.T) {
	errCause := errors.New("the caller gave up")
	started, canceled := make(chan struct{}, 3), make(chan error, 3)
	server := startPort(t, Config{}, "n1", "c",
		handle("/x/wait", func(ctx context.Context, _ Identity, _ []byte) ([]byte, error) {
			started <- struct{}{}
			<-ctx.Done()
			canceled <- ctx.Err()
			return nil, ctx.Err()
		}))
	client := startPort(t, Config{}, "n2", "c")
	ctx, cancel := context.WithCancelCause(context.Background())
	result := make(chan error, 1)
	call := func(ctx context.Context) {
		_, err := client.Call(ctx, server.target(), "/x/wait", []byte("x"))
		result <- err
	}
	go call(ctx)
	<-started
	cancel(errCause)
	if err := <-result; !errors.Is(err, errCause) || errors.Is(err, ErrUnreachable) {
		t.Errorf("canceled call: got %v, want its cause without ErrUnreachable", err)
	}
	<-canceled
	go call(context.Background())
	<-started
	server.Close()
	<-canceled
	if err := <-result; err == nil || errors.Is(err, ErrUnreachable) {
		t.Errorf("call to a closing port: got %v, want an error other than ErrUnreachable", err)
	}
}

// TestPort_SlowRequests tests that a connection is closed if a request's header or body does not arrive in time.
func TestPort_SlowRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		server := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c",
			handle("/x", func(context.Context, Identity, []byte) ([]byte, error) { return nil, nil }))
		client := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		for _, tt := range []struct {
			name, text   string
			limit        time.Duration
			wantResponse bool
		}{
			{"nothing", "", helloTimeout, false},
			{"half a header", "POST /x HTT", helloTimeout, false},
			{"half a body", "POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf", bodyTimeout, true},
		} {
			begin := time.Now()
			conn, err := client.dial(context.Background(), streamHTTP, server.target())
			if err != nil {
				t.Fatal(err)
			}
			if _, err := io.WriteString(conn, tt.text); err != nil {
				t.Fatal(err)
			}
			response, err := io.ReadAll(conn)
			if took := time.Since(begin); err != nil || took < tt.limit || took > tt.limit+time.Second {
				t.Errorf("%s: got closed after %v (%v), want %v", tt.name, took, err, tt.limit)
			}
			if tt.wantResponse && !strings.Contains(string(response), codeBody) {
				t.Errorf("%s: got response %q, want code %q", tt.name, response, codeBody)
			}
			conn.Close()
		}
	})
}

// TestPort_ForwardAvoidsIdleConnections tests that a forwarded request, which cannot be retried safely, does not reuse
// a connection that the server may be about to close.
func TestPort_ForwardAvoidsIdleConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		server := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c",
			handleBelow("/rest/", func(http.ResponseWriter, *http.Request) {}))
		client := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		for _, tt := range []struct {
			after  time.Duration
			reused bool
		}{{0, false}, {time.Second, true}, {helloTimeout - time.Second, false}} {
			time.Sleep(tt.after)
			var got httptrace.GotConnInfo
			ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{
				GotConn: func(info httptrace.GotConnInfo) { got = info }})
			r, _ := http.NewRequestWithContext(ctx, http.MethodPost, "/rest/pin", nil)
			response, err := client.Forward(r, server.target())
			if err != nil {
				t.Fatal(err)
			}
			response.Body.Close()
			if got.Reused != tt.reused {
				t.Errorf("after %v idle: got reused %t, want %t", tt.after, got.Reused, tt.reused)
			}
		}
	})
}

// TestPort_BodyTimeoutDoesNotLimitHandler tests that a handler may run for longer than the time allowed to receive the
// request.
func TestPort_BodyTimeoutDoesNotLimitHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		work := func(ctx context.Context, _ Identity, _ []byte) ([]byte, error) {
			time.Sleep(2 * bodyTimeout)
			return nil, ctx.Err()
		}
		server := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c", handle("/x", work),
			handleBelow("/rest/", func(w http.ResponseWriter, r *http.Request) { serveHandler(w, r, MaxBody, work) }))
		client := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		for _, path := range []string{"/x", "/rest/x"} {
			for _, size := range []int{0, 1, MaxBody} {
				if _, err := client.Call(testContext(t), server.target(), path, make([]byte, size)); err != nil {
					t.Errorf("%s with %d bytes: got %v, want success", path, size, err)
				}
			}
		}
	})
}
