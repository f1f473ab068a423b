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
	"github.com/kvctrl/kvctrl/registry"
)

// serve runs the server until the test ends, or stop is called.
func (r *rig) serve() (base string, stop func() error) {
	r.t.Helper()
	if err := r.s.Open(); err != nil {
		r.t.Fatal(err)
	}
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
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(b)
}

func TestServer_Life(t *testing.T) {
	r := newRig(t)
	if r.s.Addr() != "" {
		t.Errorf("address %q before Open", r.s.Addr())
	}
	base, stop := r.serve()
	client := newClient(t)
	resp, err := client.Post(base+"/lookup", "application/json", strings.NewReader(`{"tokens":[1]}`))
	if code, body := read(t, resp, err); code != 200 {
		t.Errorf("%d %s", code, body)
	}
	if err := stop(); err != nil {
		t.Error(err)
	}
	if err := r.s.Close(context.Background()); err != nil {
		t.Error("a second Close:", err)
	}
	if resp, err := client.Get(base + "/healthz"); err == nil {
		resp.Body.Close()
		t.Error("still answers after Close")
	}
	want(t, r.get("/healthz"), 503, "") // an embedded handler too
}

func TestServer_OpenSaysWhichAddressIsTaken(t *testing.T) {
	a := newRig(t)
	if err := a.s.Open(); err != nil {
		t.Fatal(err)
	}
	defer a.s.Close(context.Background())
	b := newRig(t, func(o *Options) { o.Addr = a.s.Addr() })
	if err := b.s.Open(); err == nil || !strings.Contains(err.Error(), a.s.Addr()) {
		t.Errorf("second Open: %v", err)
	}
	if err := b.s.Close(context.Background()); err != nil {
		t.Error(err)
	}
}

// TestServer_StopLetsRequestsFinish: a running command is answered.
func TestServer_StopLetsRequestsFinish(t *testing.T) {
	r := newRig(t)
	begun, finish := make(chan struct{}), make(chan struct{})
	r.exec.do = func(ctx context.Context, _ executor.Command) (registry.Event, error) {
		close(begun)
		select {
		case <-finish:
			return registry.Event{ID: "Clear1", NumTokens: 3}, nil
		case <-ctx.Done():
			return registry.Event{}, ctx.Err()
		}
	}
	base, stop := r.serve()
	client := newClient(t)
	answer := make(chan string, 1)
	go func() {
		resp, err := client.Post(base+"/clear", "application/json",
			strings.NewReader(`{"instance_id":"a","location":"l"}`))
		if err != nil {
			answer <- err.Error()
			return
		}
		defer resp.Body.Close()
		b, _ := io.ReadAll(resp.Body)
		answer <- string(b)
	}()
	<-begun
	stopped := make(chan error, 1)
	go func() { stopped <- stop() }()
	close(finish)
	if got := <-answer; got != `{"event_id":"Clear1","num_tokens":3}` {
		t.Error(got)
	}
	if err := <-stopped; err != nil {
		t.Error(err)
	}
}

// TestServer_StopCutsOffWhatDoesNotFinish: the time to finish is bounded, and no handler
// keeps running. Every command that is cancelled is answered with its id, because the
// advice "ask another replica" alone would make clients run it twice.
func TestServer_StopCutsOffWhatDoesNotFinish(t *testing.T) {
	const commands = 50
	r := newRig(t, func(o *Options) { o.DrainTimeout = 20 * time.Millisecond })
	r.s.LastWords = time.Minute
	var begun sync.WaitGroup
	begun.Add(commands)
	r.exec.do = func(ctx context.Context, c executor.Command) (registry.Event, error) {
		begun.Done()
		<-ctx.Done()
		return registry.Event{ID: c.EventID, State: registry.EventRunning}, ctx.Err()
	}
	base, stop := r.serve()
	client := newClient(t)
	answers := make(chan string, commands)
	for i := range commands {
		go func() { // ends with the answer; its channel has room
			resp, err := client.Post(base+"/clear", "application/json",
				strings.NewReader(fmt.Sprintf(`{"instance_id":"a","location":"l","event_id":"e%d"}`, i)))
			if err != nil {
				answers <- err.Error()
				return
			}
			defer resp.Body.Close()
			b, err := io.ReadAll(resp.Body)
			answers <- fmt.Sprint(resp.StatusCode, " ", string(b), " ", err)
		}()
	}
	begun.Wait()
	if err := stop(); err != nil {
		t.Error(err)
	}
	for range commands {
		a := <-answers
		if !strings.HasPrefix(a, "503 ") || !strings.Contains(a, `"code":"unknown_outcome","event_id":"e`) ||
			!strings.Contains(a, "with the same event_id") {
			t.Error(a)
		}
	}
	if n := r.s.Requests.Inside(); n != 0 {
		t.Errorf("%d handlers are left", n)
	}
}

// TestServer_ClientGoesAway: the server does not wait for the client's command, and counts
// it as 499.
func TestServer_ClientGoesAway(t *testing.T) {
	r := newRig(t)
	begun, ended := make(chan struct{}), make(chan struct{})
	r.exec.do = func(ctx context.Context, _ executor.Command) (registry.Event, error) {
		close(begun)
		<-ctx.Done()
		close(ended)
		return registry.Event{ID: "Clear1"}, ctx.Err()
	}
	base, stop := r.serve()
	ctx, cancel := context.WithCancel(context.Background())
	req, err := http.NewRequestWithContext(ctx, "POST", base+"/clear",
		strings.NewReader(`{"instance_id":"a","location":"l"}`))
	if err != nil {
		t.Fatal(err)
	}
	client := newClient(t)
	go func() { <-begun; cancel() }()
	if resp, err := client.Do(req); err == nil {
		resp.Body.Close()
		t.Error("an answer came")
	}
	<-ended
	if err := stop(); err != nil {
		t.Fatal(err)
	}
	families, err := r.s.Metrics.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == "kvctrl_http_requests_total" {
			for _, m := range f.GetMetric() {
				if s := fmt.Sprint(m.GetLabel()); strings.Contains(s, "499") && strings.Contains(s, "/clear") {
					return
				}
			}
		}
	}
	t.Error("no 499 counted")
}

// TestServer_BodyTimeout: a body that does not arrive in time is refused, but a command may
// take longer than that.
func TestServer_BodyTimeout(t *testing.T) {
	t.Parallel()
	const short = 5 * time.Second // in which a busy machine gets from one line of the server to the next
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
	client := newClient(t)
	resp, err := client.Post(base+"/clear", "application/json", strings.NewReader(`{"instance_id":"a","location":"l"}`))
	if code, body := read(t, resp, err); code != 200 {
		t.Errorf("%d %s", code, body)
	}
	conn, err := net.Dial("tcp", r.s.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	fmt.Fprintf(conn, "POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{\"tokens\":")
	half, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if code, body := read(t, half, err); code != 400 || !strings.Contains(body, "incomplete request body") {
		t.Errorf("%d %s", code, body)
	}
	// The same applies if the handler does not need the body.
	idle, err := net.Dial("tcp", r.s.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer idle.Close()
	if err := idle.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	fmt.Fprintf(idle, "POST /nothing HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
	if _, err := io.Copy(io.Discard, idle); err != nil {
		t.Errorf("the connection stays: %v", err)
	}
}

// TestServer_SlowReadersAreCutOff: clients that never read their answers are disconnected,
// whatever they requested.
func TestServer_SlowReadersAreCutOff(t *testing.T) {
	for _, path := range []string{"/metrics", "/env/", "/openapi.json"} {
		r := newRig(t, func(o *Options) { o.WriteTimeout = 50 * time.Millisecond })
		r.serve()
		conn, err := net.Dial("tcp", r.s.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		// Pipelined requests until the answers fill what the kernel buffers. The server
		// then hangs up, and writing fails.
		if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}
		request := []byte(strings.Repeat("GET "+path+" HTTP/1.1\r\nHost: x\r\n\r\n", 100))
		for err == nil {
			_, err = conn.Write(request)
		}
		if errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("%s: a client that reads nothing is not cut off", path)
		}
	}
}

func TestServer_BodyLimits(t *testing.T) {
	r := newRig(t, func(o *Options) { o.MaxBody, o.MaxBodies = 1024, 2048 })
	big := `{"tokens":[` + strings.Repeat("1,", 1024) + `1]}`
	want(t, r.post("/lookup", big), 413, "")
	w := r.post("/lookup", big)
	if !strings.Contains(w.Body.String(), `"code":"too_large"`) {
		t.Error(w.Body)
	}
	base, _ := r.serve()
	client := newClient(t)
	// of unknown length
	resp, err := client.Post(base+"/lookup", "application/json", io.MultiReader(strings.NewReader(big)))
	if code, body := read(t, resp, err); code != 413 {
		t.Errorf("%d %s", code, body)
	}
	// Other requests have used up the limit for bodies.
	r.s.Bodies.Add(2000)
	w = r.post("/lookup", `{"tokens":[`+strings.Repeat("1,", 100)+`1]}`)
	if w.Code != 503 || !strings.Contains(w.Body.String(), `"code":"busy"`) || w.Header().Get("Retry-After") == "" {
		t.Errorf("%d %s", w.Code, w.Body)
	}
	want(t, r.post("/lookup", `{"tokens":[1]}`), 200, "")
	r.s.Bodies.Add(-2000)
	if n := r.s.Bodies.Load(); n != 0 {
		t.Errorf("%d bytes are still reserved", n)
	}
}

// TestServer_AnnouncedBodiesKeepNobodyOut: only bytes that have arrived count.
func TestServer_AnnouncedBodiesKeepNobodyOut(t *testing.T) {
	r := newRig(t, func(o *Options) { o.MaxBody, o.MaxBodies = 1024, 2048 })
	r.serve()
	for range 8 {
		conn, err := net.Dial("tcp", r.s.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		fmt.Fprintf(conn, "POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 1024\r\n\r\n{")
		chunked, err := net.Dial("tcp", r.s.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer chunked.Close()
		fmt.Fprintf(chunked, "POST /lookup HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{\r\n")
	}
	for deadline := time.Now().Add(time.Minute); r.s.Bodies.Load() < 16; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%d bytes have come, want 16", r.s.Bodies.Load())
		}
	}
	want(t, r.post("/lookup", `{"tokens":[1]}`), 200, "")
}

// TestServer_ConnectionsAreBounded: at the limit, new connections are closed at once, and
// accepted again when there is room.
func TestServer_ConnectionsAreBounded(t *testing.T) {
	r := newRig(t, func(o *Options) { o.MaxConns = 3 })
	r.serve()
	alive := func() (net.Conn, error) {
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
		conn, err := alive()
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		held = append(held, conn)
	}
	if _, err := alive(); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the fourth connection: %v", err)
	}
	body := r.get("/metrics").Body.String()
	for _, line := range []string{"kvctrl_http_connections_max 3", "kvctrl_http_connections_refused_total 1"} {
		if !strings.Contains(body, line+"\n") {
			t.Errorf("no line %s", line)
		}
	}
	held[0].Close()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Millisecond) {
		conn, err := alive()
		if err == nil {
			conn.Close()
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("no connection after one has gone: %v", err)
		}
	}
}

func TestServer_PanicIsA500(t *testing.T) {
	r := newRig(t)
	r.exec.do = func(context.Context, executor.Command) (registry.Event, error) { panic("a bug") }
	w := r.post("/clear", `{"instance_id":"a","location":"l"}`)
	if w.Code != 500 || !strings.Contains(w.Body.String(), `"code":"internal"`) ||
		strings.Contains(w.Body.String(), "a bug") {
		t.Errorf("%d %s", w.Code, w.Body)
	}
	body := r.get("/metrics").Body.String()
	for _, line := range []string{
		"kvctrl_http_panics_total 1", `kvctrl_http_requests_total{method="POST",route="/clear",status="500"} 1`,
	} {
		if !strings.Contains(body, line+"\n") {
			t.Errorf("no line %s", line)
		}
	}
	if r.s.Requests.Inside() != 0 || r.s.Bodies.Load() != 0 {
		t.Error("the panic left something reserved")
	}
}

func TestOptions_Validate(t *testing.T) {
	err := Options{Addr: "nowhere", TLSKey: "k", MaxBody: 10, ReadWait: -1}.withDefaults().Validate()
	if err == nil {
		t.Fatal("no fault found")
	}
	for _, has := range []string{
		"no Node", "no State", "no Executor", "no Ingest", "no Finder", `"nowhere"`, `key "k"`, "maximum body size 10",
		"read wait -1ns",
	} {
		if !strings.Contains(err.Error(), has) {
			t.Errorf("no word of %s in: %v", has, err)
		}
	}
	bad := newRig(t, func(o *Options) { o.TLSCert, o.TLSKey = "/nonexistent/cert", "/nonexistent/key" })
	if err := bad.s.Open(); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("Open without its certificate: %v", err)
	}
}

func TestRouteOfTheOtherPort_HasAHint(t *testing.T) {
	got := newRig(t).post("/directory/match", "{}").Body.String()
	if !strings.Contains(got, `"detail":"Not Found"`) || !strings.Contains(got, "port 9300") {
		t.Errorf("got %s, want LMCache's detail and a hint at port 9300", got)
	}
}
