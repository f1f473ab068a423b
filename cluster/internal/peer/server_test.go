package peer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// Who is in no cluster may ask who is there and to be let in, and nothing else; so
// may who talks to somebody in none.
func TestPort_OpenPaths(t *testing.T) {
	paths := []func(*Port){below("/rest/", func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("%s reached its handler", r.URL.Path)
	})}
	for _, path := range []string{PathJoin, PathFound + "agree", "/cluster/found", "/cluster/secret"} {
		paths = append(paths,
			at(path, func(context.Context, Identity, []byte) ([]byte, error) { return []byte(path), nil }))
	}
	in := startPort(t, Config{}, "n1", "c", paths...)
	out, out2 := startPort(t, Config{}, "n2", "", paths...), startPort(t, Config{}, "n3", "", paths...)
	for _, c := range []struct {
		name     string
		from, to testPort
	}{{"none to some", out, in}, {"some to none", in, out}, {"none to none", out, out2}} {
		for path, open := range map[string]bool{
			PathJoin: true, PathFound + "agree": true, "/cluster/found": false, "/cluster/secret": false,
			"/rest/pin": false,
		} {
			b, err := c.from.Call(ctxFor(t, patience), c.to.target(), path, nil)
			var e *Error
			if open && (err != nil || string(b) != path) || !open && (!errors.As(err, &e) || e.Code != codeCluster) {
				t.Errorf("%s, %s: %q, %v", c.name, path, b, err)
			}
		}
	}
	// It is in the cluster now, and says so on its next connection.
	if err := out.cluster.Enter("c"); err != nil {
		t.Fatal(err)
	}
	if _, err := out.Call(ctxFor(t, patience), in.target(), "/cluster/secret", nil); err != nil {
		t.Errorf("after it came in: %v", err)
	}
	if err := out.cluster.Enter("other"); err == nil || out.cluster.ID() != "c" {
		t.Errorf("a node changed its cluster: %v", err)
	}
}

func TestPort_HandleBelow(t *testing.T) {
	answer := func(name string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			b, err := io.ReadAll(r.Body)
			from, ok := Sender(r.Context())
			fmt.Fprintf(w, "%s %s %s %q %v from %s %v", name, r.Method, r.URL.RequestURI(), b, err, from.NodeID, ok)
		}
	}
	p := startPort(t, Config{}, "n1", "c", below("/rest/", answer("rest")), below("/rest/admin/", answer("admin")))
	q := startPort(t, Config{}, "n2", "c")
	for path, want := range map[string]string{
		"/rest/pin?a=b":     `rest PUT /rest/pin?a=b "body" <nil> from n2 true`,
		"/rest/admin/x":     `admin PUT /rest/admin/x "body" <nil> from n2 true`,
		"/rest/a%2F..%2Fb/": `rest PUT /rest/a%2F..%2Fb/ "body" <nil> from n2 true`,
	} {
		r, err := http.NewRequestWithContext(ctxFor(t, patience), http.MethodPut, "http://elsewhere"+path,
			strings.NewReader("body"))
		if err != nil {
			t.Fatal(err)
		}
		w, err := q.Forward(r, p.target())
		if err != nil {
			t.Fatal(err)
		}
		b, err := io.ReadAll(w.Body)
		w.Body.Close()
		if err != nil || string(b) != want {
			t.Errorf("%s: %s, %v, want %s", path, b, err, want)
		}
		if r.URL.Host != "elsewhere" {
			t.Error("the request was changed")
		}
	}
}

// However many forwarded requests wait for hanging workers, a replica's own are answered.
func TestPort_ForwardedRequestsDelayNoCalls(t *testing.T) {
	gate, begun := make(chan struct{}), make(chan struct{})
	p := startPort(t, Config{}, "n1", "c",
		below("/rest/", func(http.ResponseWriter, *http.Request) { begun <- struct{}{}; <-gate }),
		at("/x/log", func(context.Context, Identity, []byte) ([]byte, error) { return nil, nil }))
	q := startPort(t, Config{}, "n2", "c")
	done := make(chan error, maxForwardConns+1)
	for range maxForwardConns + 1 {
		go func() {
			r, err := http.NewRequestWithContext(context.Background(), http.MethodGet, "http://x/rest/", nil)
			if err == nil {
				var w *http.Response
				if w, err = q.Forward(r, p.target()); err == nil {
					w.Body.Close()
				}
			}
			done <- err
		}()
	}
	for range maxForwardConns {
		select {
		case <-begun:
		case err := <-done:
			t.Fatalf("answered, or failed, instead of being held: %v", err)
		}
	}
	for range 2 * maxCallConns {
		if _, err := q.Call(ctxFor(t, patience), p.target(), "/x/log", nil); err != nil {
			t.Fatal(err)
		}
	}
	close(gate)
	<-begun // the last one has waited for a connection
	for range maxForwardConns + 1 {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
}

// Work for who has gone, or for a port that closes, is told to end.
func TestPort_WorkEnds(t *testing.T) {
	errLost := errors.New("lost interest")
	began, ended := make(chan struct{}, 3), make(chan error, 3)
	p := startPort(t, Config{}, "n1", "c",
		at("/x/wait", func(ctx context.Context, _ Identity, _ []byte) ([]byte, error) {
			began <- struct{}{}
			<-ctx.Done()
			ended <- ctx.Err()
			return nil, ctx.Err()
		}))
	q := startPort(t, Config{}, "n2", "c")
	ctx, cancel := context.WithCancelCause(context.Background())
	answered := make(chan error, 1)
	call := func(ctx context.Context) {
		_, err := q.Call(ctx, p.target(), "/x/wait", []byte("x"))
		answered <- err
	}
	go call(ctx)
	<-began
	cancel(errLost)
	if err := <-answered; !errors.Is(err, errLost) || errors.Is(err, ErrUnreachable) {
		t.Errorf("given up: %v, want why, and not that nothing was sent", err)
	}
	<-ended
	go call(context.Background())
	<-began
	p.Close()
	<-ended
	if err := <-answered; err == nil || errors.Is(err, ErrUnreachable) {
		t.Errorf("the port closed under it: %v", err)
	}
}

// Headers and bodies have their time.
func TestPort_SlowRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		p := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c",
			at("/x", func(context.Context, Identity, []byte) ([]byte, error) { return nil, nil }))
		q := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		for _, tc := range []struct {
			name, text string
			limit      time.Duration
			answered   bool
		}{
			{"nothing", "", helloTimeout, false},
			{"half a header", "POST /x HTT", helloTimeout, false},
			{"half a body", "POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nhalf", bodyTimeout, true},
		} {
			begin := time.Now()
			conn, err := q.dial(context.Background(), streamHTTP, p.target())
			if err != nil {
				t.Fatal(err)
			}
			if _, err := io.WriteString(conn, tc.text); err != nil {
				t.Fatal(err)
			}
			answer, err := io.ReadAll(conn)
			if took := time.Since(begin); err != nil || took < tc.limit || took > tc.limit+time.Second {
				t.Errorf("%s: closed after %v (%v), want %v", tc.name, took, err, tc.limit)
			}
			if tc.answered && !strings.Contains(string(answer), codeBody) {
				t.Errorf("%s: answer %q", tc.name, answer)
			}
			conn.Close()
		}
	})
}

// A command is not forwarded over a connection as old as those that the server closes for being unused.
func TestPort_ForwardsAvoidConnectionsThatEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		p := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c",
			below("/rest/", func(http.ResponseWriter, *http.Request) {}))
		q := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		for _, tc := range []struct {
			after  time.Duration
			reused bool
		}{{0, false}, {time.Second, true}, {helloTimeout - time.Second, false}} {
			time.Sleep(tc.after)
			var got httptrace.GotConnInfo
			ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{
				GotConn: func(info httptrace.GotConnInfo) { got = info }})
			r, _ := http.NewRequestWithContext(ctx, http.MethodPost, "/rest/pin", nil)
			response, err := q.Forward(r, p.target())
			if err != nil {
				t.Fatal(err)
			}
			response.Body.Close()
			if got.Reused != tc.reused {
				t.Errorf("after %v: the connection was used before: %v", tc.after, got.Reused)
			}
		}
	})
}

// The time for a request to arrive does not limit the work on it.
func TestPort_WorkOutlastsTheBodyTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		work := func(ctx context.Context, _ Identity, _ []byte) ([]byte, error) {
			<-time.After(2 * bodyTimeout)
			return nil, ctx.Err()
		}
		p := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c", at("/x", work),
			below("/rest/", func(w http.ResponseWriter, r *http.Request) { serveHandler(w, r, MaxBody, work) }))
		q := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		for _, path := range []string{"/x", "/rest/x"} {
			for _, size := range []int{0, 1, MaxBody} {
				if _, err := q.Call(ctxFor(t, patience), p.target(), path, make([]byte, size)); err != nil {
					t.Errorf("%s with %d bytes: %v", path, size, err)
				}
			}
		}
	})
}
