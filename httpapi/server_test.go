package httpapi

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// serve runs the server until the test ends, or stop is called.
func (r *rig) serve() (base string, stop func() error) {
	r.t.Helper()
	testutil.Must(r.t, r.s.Open())
	return r.run()
}

// run does the same as serve for a server that is already open.
func (r *rig) run() (base string, stop func() error) {
	r.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- r.s.Serve(ctx) }()
	var err error
	done := false
	stop = func() error {
		if !done {
			cancel()
			err, done = <-ended, true
		}
		return err
	}
	r.t.Cleanup(func() {
		if err := stop(); err != nil {
			r.t.Errorf("serve: %v", err)
		}
	})
	return "http://" + r.s.Addr(), stop
}

// newClient returns a client that leaves no connections open.
func newClient(t testing.TB) *http.Client {
	transport := &http.Transport{}
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: time.Minute}
}

func read(t testing.TB, resp *http.Response, err error) (int, string) {
	t.Helper()
	testutil.Must(t, err)
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	testutil.Must(t, err)
	return resp.StatusCode, string(b)
}

func TestServer_Lifecycle(t *testing.T) {
	r := newRig(t)
	wantEqual(t, "address before Open", r.s.Addr(), "")
	base, stop := r.serve()
	client := newClient(t)
	resp, err := client.Post(base+"/lookup", "application/json", strings.NewReader(`{"tokens":[1]}`))
	wantHTTPResponse(t, resp, err, 200)
	if err := stop(); err != nil {
		t.Error(err)
	}
	if err := r.s.Close(context.Background()); err != nil {
		t.Errorf("second Close: got error %v, want none", err)
	}
	if resp, err := client.Get(base + "/healthz"); err == nil {
		resp.Body.Close()
		t.Error("got a response after Close, want a connection error")
	}
	wantResponse(t, r.get("/healthz"), 503) // The handler also rejects direct calls.
}

func TestServer_OpenSaysWhichAddressIsTaken(t *testing.T) {
	a := newRig(t)
	testutil.Must(t, a.s.Open())
	defer a.s.Close(context.Background())
	b := newRig(t, func(o *Options) { o.Addr = a.s.Addr() })
	if err := b.s.Open(); err == nil || !strings.Contains(err.Error(), a.s.Addr()) {
		t.Errorf("got error %v, want one that names %s", err, a.s.Addr())
	}
	if err := b.s.Close(context.Background()); err != nil {
		t.Error(err)
	}
}

func TestServer_StopLetsRequestsFinish(t *testing.T) {
	r := newRig(t)
	started, finish := make(chan struct{}), make(chan struct{})
	r.exec.do = func(ctx context.Context, _ executor.Command) (registry.Event, error) {
		close(started)
		select {
		case <-finish:
			return registry.Event{ID: "Clear1", NumTokens: 3}, nil
		case <-ctx.Done():
			return registry.Event{}, ctx.Err()
		}
	}
	base, stop := r.serve()
	client := newClient(t)
	response := make(chan string, 1)
	go func() {
		resp, err := client.Post(base+"/clear", "application/json",
			strings.NewReader(`{"instance_id":"a","location":"l"}`))
		if err != nil {
			response <- err.Error()
			return
		}
		defer resp.Body.Close()
		b, _ := io.ReadAll(resp.Body)
		response <- string(b)
	}()
	<-started
	stopped := make(chan error, 1)
	go func() { stopped <- stop() }()
	close(finish)
	wantEqual(t, "response", <-response, `{"event_id":"Clear1","num_tokens":3}`)
	if err := <-stopped; err != nil {
		t.Error(err)
	}
}

// TestServer_StopCancelsUnfinishedCommands tests that no handler outlives the drain timeout. Each canceled command gets
// a response with its event ID, without which a retry on another replica could run it twice.
func TestServer_StopCancelsUnfinishedCommands(t *testing.T) {
	const commands = 50
	r := newRig(t, func(o *Options) { o.DrainTimeout = 20 * time.Millisecond })
	r.s.LastWords = time.Minute
	var started sync.WaitGroup
	started.Add(commands)
	r.exec.do = func(ctx context.Context, c executor.Command) (registry.Event, error) {
		started.Done()
		<-ctx.Done()
		return registry.Event{ID: c.EventID, State: registry.EventRunning}, ctx.Err()
	}
	base, stop := r.serve()
	client := newClient(t)
	responses := make(chan string, commands)
	for i := range commands {
		go func() {
			resp, err := client.Post(base+"/clear", "application/json",
				strings.NewReader(fmt.Sprintf(`{"instance_id":"a","location":"l","event_id":"e%d"}`, i)))
			if err != nil {
				responses <- err.Error()
				return
			}
			defer resp.Body.Close()
			b, err := io.ReadAll(resp.Body)
			responses <- fmt.Sprint(resp.StatusCode, " ", string(b), " ", err)
		}()
	}
	started.Wait()
	if err := stop(); err != nil {
		t.Error(err)
	}
	for range commands {
		status, body, _ := strings.Cut(<-responses, " ")
		wantEqual(t, "status", status, "503")
		wantContains(t, "response body", body, `"code":"unknown_outcome","event_id":"e`, "with the same event_id")
	}
	wantEqual(t, "running handlers", r.s.Requests.Inside(), 0)
}

// TestServer_ClientDisconnects tests that the server stops waiting for the command, and counts the request as 499.
func TestServer_ClientDisconnects(t *testing.T) {
	r := newRig(t)
	started, ended := make(chan struct{}), make(chan struct{})
	r.exec.do = func(ctx context.Context, _ executor.Command) (registry.Event, error) {
		close(started)
		<-ctx.Done()
		close(ended)
		return registry.Event{ID: "Clear1"}, ctx.Err()
	}
	base, stop := r.serve()
	ctx, cancel := context.WithCancel(context.Background())
	req, err := http.NewRequestWithContext(ctx, "POST", base+"/clear",
		strings.NewReader(`{"instance_id":"a","location":"l"}`))
	testutil.Must(t, err)
	client := newClient(t)
	go func() { <-started; cancel() }()
	if resp, err := client.Do(req); err == nil {
		resp.Body.Close()
		t.Error("got a response, want a canceled request")
	}
	<-ended
	testutil.Must(t, stop())
	families, err := r.s.Metrics.Gather()
	testutil.Must(t, err)
	for _, f := range families {
		if f.GetName() == "kvctrl_http_requests_total" {
			for _, m := range f.GetMetric() {
				if s := fmt.Sprint(m.GetLabel()); strings.Contains(s, "499") && strings.Contains(s, "/clear") {
					return
				}
			}
		}
	}
	t.Error("got no series for /clear with status 499, want one")
}

// TestServer_BodyTimeout tests that the timeout limits how long a body may take to arrive, but not the command.
func TestServer_BodyTimeout(t *testing.T) {
	t.Parallel()
	const short = 5 * time.Second // long enough for a busy machine
	r := newRig(t, func(o *Options) { o.BodyTimeout = short })
	r.exec.do = func(ctx context.Context, _ executor.Command) (registry.Event, error) {
		select {
		case <-ctx.Done():
			return registry.Event{}, ctx.Err()
		case <-time.After(3 * short / 2):
			return registry.Event{ID: "Clear1"}, nil
		}
	}
	base, _ := r.serve()
	// These requests time out while the first subtest waits for its command.
	lookupConn, notFoundConn := dialTCP(t, r), dialTCP(t, r)
	fmt.Fprintf(lookupConn, "POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{\"tokens\":")
	fmt.Fprintf(notFoundConn, "POST /nothing HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")

	t.Run("a command may outlast the timeout", func(t *testing.T) {
		body := strings.NewReader(`{"instance_id":"a","location":"l"}`)
		resp, err := newClient(t).Post(base+"/clear", "application/json", body)
		wantHTTPResponse(t, resp, err, 200)
	})
	t.Run("an incomplete body is rejected", func(t *testing.T) {
		resp, err := http.ReadResponse(bufio.NewReader(lookupConn), nil)
		wantHTTPResponse(t, resp, err, 400, "incomplete request body")
	})
	t.Run("a body that no handler reads also times out", func(t *testing.T) {
		if _, err := io.Copy(io.Discard, notFoundConn); err != nil {
			t.Errorf("got error %v, want the server to close the connection", err)
		}
	})
}

func TestServer_DisconnectsClientsThatDoNotRead(t *testing.T) {
	for _, path := range []string{"/metrics", "/env/", "/openapi.json"} {
		t.Run(path, func(t *testing.T) {
			r := newRig(t, func(o *Options) { o.WriteTimeout = 50 * time.Millisecond })
			r.serve()
			conn := dialTCP(t, r)
			// Pipeline requests until the responses fill the socket buffers, and the server closes the connection.
			var err error
			request := []byte(strings.Repeat("GET "+path+" HTTP/1.1\r\nHost: x\r\n\r\n", 100))
			for err == nil {
				_, err = conn.Write(request)
			}
			if errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("got error %v, want the server to close the connection", err)
			}
		})
	}
}

func TestServer_BodyLimits(t *testing.T) {
	r := newRig(t, func(o *Options) { o.MaxBody, o.MaxBodies = 1024, 2048 })
	big := `{"tokens":[` + strings.Repeat("1,", 1024) + `1]}`
	wantResponse(t, r.post("/lookup", big), 413, `"code":"too_large"`)
	base, _ := r.serve()
	client := newClient(t)
	// MultiReader hides the length, so this body is chunked.
	resp, err := client.Post(base+"/lookup", "application/json", io.MultiReader(strings.NewReader(big)))
	wantHTTPResponse(t, resp, err, 413)
	// Other requests have used up the limit for bodies.
	r.s.Bodies.Add(2000)
	w := r.post("/lookup", `{"tokens":[`+strings.Repeat("1,", 100)+`1]}`)
	wantResponse(t, w, 503, `"code":"busy"`)
	wantHeader(t, w, "Retry-After", "1")
	wantResponse(t, r.post("/lookup", `{"tokens":[1]}`), 200)
	r.s.Bodies.Add(-2000)
	wantEqual(t, "reserved bytes", r.s.Bodies.Load(), 0)
}

func TestServer_BodyBudgetCountsOnlyReceivedBytes(t *testing.T) {
	r := newRig(t, func(o *Options) { o.MaxBody, o.MaxBodies = 1024, 2048 })
	r.serve()
	for range 8 {
		conn := dialTCP(t, r)
		fmt.Fprintf(conn, "POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 1024\r\n\r\n{")
		chunked := dialTCP(t, r)
		fmt.Fprintf(chunked, "POST /lookup HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{\r\n")
	}
	for deadline := time.Now().Add(time.Minute); r.s.Bodies.Load() < 16; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("got %d reserved bytes, want 16", r.s.Bodies.Load())
		}
	}
	wantResponse(t, r.post("/lookup", `{"tokens":[1]}`), 200)
}

// TestServer_ConnectionsAreBounded tests that the server closes new connections while it is at its limit.
func TestServer_ConnectionsAreBounded(t *testing.T) {
	r := newRig(t, func(o *Options) { o.MaxConns = 3 })
	r.serve()
	connect := func() (net.Conn, error) {
		conn, err := net.Dial("tcp", r.s.Addr())
		if err != nil {
			return nil, err
		}
		if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
			return nil, err
		}
		fmt.Fprint(conn, "GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			conn.Close()
			return nil, err
		}
		defer resp.Body.Close()
		return conn, nil
	}
	var held []net.Conn
	for range 3 {
		conn, err := connect()
		testutil.Must(t, err)
		defer conn.Close()
		held = append(held, conn)
	}
	if _, err := connect(); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("got error %v, want the server to close the fourth connection", err)
	}
	wantMetrics(t, r, "kvctrl_http_connections_max 3", "kvctrl_http_connections_refused_total 1")
	held[0].Close()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Millisecond) {
		conn, err := connect()
		if err == nil {
			conn.Close()
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("got error %v, want a new connection to succeed after one was closed", err)
		}
	}
}

func TestServer_PanicIsA500(t *testing.T) {
	r := newRig(t)
	r.exec.do = func(context.Context, executor.Command) (registry.Event, error) { panic("a bug") }
	w := r.post("/clear", `{"instance_id":"a","location":"l"}`)
	wantResponse(t, w, 500, `"code":"internal"`)
	wantNotContains(t, "response body", w.Body.String(), "a bug")
	wantMetrics(t, r,
		"kvctrl_http_panics_total 1", `kvctrl_http_requests_total{method="POST",route="/clear",status="500"} 1`,
	)
	wantEqual(t, "running handlers", r.s.Requests.Inside(), 0)
	wantEqual(t, "reserved bytes", r.s.Bodies.Load(), 0)
}

func TestOptions_Validate(t *testing.T) {
	invalid := rest.Options{Addr: "nowhere", TLSKey: "k", MaxBody: 10, ReadWait: -1}
	err := Options{Options: invalid}.withDefaults().Validate()
	if err == nil {
		t.Fatal("got no error, want one for each invalid option")
	}
	wantContains(t, "error", err.Error(),
		"no Node", "no State", "no Executor", "no Ingest", "no Finder", `"nowhere"`, `key "k"`, "maximum body size 10",
		"read wait -1ns")
	bad := newRig(t, func(o *Options) { o.TLSCert, o.TLSKey = "/nonexistent/cert", "/nonexistent/key" })
	if err := bad.s.Open(); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("Open without a certificate file: got error %v, want %v", err, os.ErrNotExist)
	}
}

func TestUnknownRoute_HasAHint(t *testing.T) {
	r := newRig(t)
	for path, want := range map[string]string{"/docs": "/openapi.json", "/join": "did you mean POST /admin/join?"} {
		if got := r.post(path, "{}").Body.String(); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want a hint with %q", path, got, want)
		}
	}
}

func TestRouteOfTheOtherPort_HasAHint(t *testing.T) {
	got := newRig(t).post("/directory/match", "{}").Body.String()
	if !strings.Contains(got, `"detail":"Not Found"`) || !strings.Contains(got, "port 9300") {
		t.Errorf("got %s, want LMCache's detail and a hint at port 9300", got)
	}
}
