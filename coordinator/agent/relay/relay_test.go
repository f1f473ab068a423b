package relay

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// If childDirEnv is set, the test binary runs a relay with that data directory until it is killed.
const childDirEnv, childReplicasEnv = "RELAY_TEST_DIR", "RELAY_TEST_REPLICAS"

func runChildRelay() int {
	r, err := New(Options{Addr: "127.0.0.1:0", DataDir: os.Getenv(childDirEnv),
		Replicas: strings.Split(os.Getenv(childReplicasEnv), ",")})
	if err == nil {
		err = r.Open()
	}
	if err != nil {
		fmt.Println(err)
		return 1
	}
	fmt.Println(r.Addr())
	if err := r.Serve(context.Background()); err != nil {
		return 1
	}
	return 0
}

// startChild starts a relay in a child process, and returns the process and the relay's URL.
func startChild(t *testing.T, dir, replicas string) (*exec.Cmd, string) {
	t.Helper()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), childDirEnv+"="+dir, childReplicasEnv+"="+replicas)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	addr, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	return cmd, "http://" + strings.TrimSpace(addr)
}

// postEvents sends body to POST /events and returns the status, or 0 if there was no response.
func postEvents(url, body string) (status int) {
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: time.Minute}
	resp, err := client.Post(url+"/events", "application/json", strings.NewReader(body))
	if err != nil {
		return 0
	}
	defer resp.Body.Close()
	_, _ = io.Copy(io.Discard, resp.Body)
	return resp.StatusCode
}

// The relay is killed repeatedly at random moments while the replicas fail some requests. Every acknowledged batch
// arrives, in order.
func TestRelay_DeliversAcknowledgedEventsDespiteCrashes(t *testing.T) {
	coord := &fakeCoordinator{accepted: make(chan int, 1000)}
	var calls atomic.Int64
	var replicas []string
	for range 2 {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
			n := calls.Add(1)
			if n%5 == 1 {
				w.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			status := coord.ingest(req)
			if n%5 == 2 { // The batch is applied, but the response is lost.
				panic(http.ErrAbortHandler)
			}
			w.WriteHeader(status)
		}))
		defer s.Close()
		s.Config.ErrorLog = nil
		replicas = append(replicas, s.URL)
	}
	dir, seq := t.TempDir(), 0
	for range 8 {
		cmd, url := startChild(t, dir, strings.Join(replicas, ","))
		kill, killed := make(chan struct{}), make(chan struct{})
		go func() { // ends when the process is dead
			defer close(killed)
			<-kill
			_ = cmd.Process.Kill()
			_ = cmd.Wait()
		}()
		for batchesUntilKill := rand.IntN(20); ; batchesUntilKill-- {
			if batchesUntilKill == 0 {
				close(kill)
			}
			// An unacknowledged batch is sent again with the same number, although it may have arrived.
			if postEvents(url, eventBody(seq+1)) != http.StatusOK {
				break
			}
			seq++
		}
		<-killed
	}
	last, url := startChild(t, dir, strings.Join(replicas, ","))
	defer func() {
		_ = last.Process.Kill()
		_ = last.Wait()
	}()
	seq++
	if status := postEvents(url, eventBody(seq)); status != http.StatusOK {
		t.Fatalf("got status %d, want 200", status)
	}
	deadline := time.After(time.Minute)
	for latest := 0; latest < seq; {
		select {
		case latest = <-coord.accepted:
		case <-deadline:
			t.Fatalf("got batches up to %d within a minute, want %d", latest, seq)
		}
	}
	coord.wantAllUpTo(t, seq)
}

// The relay's own endpoints hide none of the coordinator's, and streamed responses are not buffered.
func TestRelay_ProxiesOtherRequestsUnchanged(t *testing.T) {
	finishStream := make(chan struct{})
	coordinator := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		got, want := req.Header.Get("Via"), "1.1 kvctrld-relay"
		if req.URL.Path == "/base/metrics" && got != want {
			t.Errorf("%s: got Via %q, want %q", req.RequestURI, got, want)
		}
		w.Header().Set("X-Kvctrl-Index", "7")
		w.WriteHeader(http.StatusAccepted)
		fmt.Fprintf(w, "%s %s %s %s|", req.Method, req.RequestURI, req.Header.Get("X-LMCache-API-Key"), body)
		if req.URL.Path == "/base/stream" {
			_ = http.NewResponseController(w).Flush()
			<-finishStream
			fmt.Fprint(w, "end")
		}
	}))
	defer coordinator.Close()
	r, err := New(Options{Addr: "127.0.0.1:0", DataDir: t.TempDir(), Replicas: []string{coordinator.URL + "/base"}})
	if err == nil {
		err = r.Open()
	}
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx) }()
	defer func() {
		stop()
		if err := <-served; err != nil {
			t.Error(err)
		}
	}()
	client := &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	send := func(method, path, body string) *http.Response {
		t.Helper()
		req, err := http.NewRequestWithContext(ctx, method, "http://"+r.Addr()+path, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("X-LMCache-API-Key", "k")
		resp, err := client.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
	long := strings.Repeat("x", maxReplayBytes+1)
	for request, body := range map[string]string{
		"GET /healthz": "", "GET /metrics": "", "GET /events": "", "PATCH /a%2Fb/c?x=%zz;y": "b",
		"DELETE /cache/pins": "{}", "POST /directory/lookup": long,
	} {
		method, path, _ := strings.Cut(request, " ")
		resp := send(method, path, body)
		text, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		want := fmt.Sprintf("%s /base%s k %s|", method, path, body)
		if err != nil || string(text) != want || resp.StatusCode != http.StatusAccepted ||
			resp.Header.Get("X-Kvctrl-Index") != "7" {
			t.Errorf("%s: %v, %v, %.100q, want %.100q", request, resp, err, text, want)
		}
	}
	resp := send("GET", "/stream", "")
	in := bufio.NewReader(resp.Body)
	if text, err := in.ReadString('|'); err != nil || !strings.HasPrefix(text, "GET") {
		t.Errorf("before the stream ends: got %q, %v; want the first part", text, err)
	}
	close(finishStream)
	if text, err := io.ReadAll(in); err != nil || string(text) != "end" {
		t.Errorf("got %q, %v; want the end of the stream", text, err)
	}
	resp.Body.Close()
	for path, want := range map[string]string{
		"/relay/healthz": `"status":"healthy"`, "/relay/metrics": "kvctrl_relay_spooled_total 0",
	} {
		resp := send("GET", path, "")
		text, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode != http.StatusOK || !strings.Contains(string(text), want) {
			t.Errorf("%s: got %s, %v; want 200 with %s", path, text, err, want)
		}
	}
}

// Any local process can reach the relay, so the relay must not lend the MP server's key to other requests.
func TestRelay_AddsAPIKeyOnlyToPeerListAndBlendLookup(t *testing.T) {
	coordinator := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		fmt.Fprint(w, req.Header.Get("Authorization"))
	}))
	defer coordinator.Close()
	r, err := New(Options{Addr: "127.0.0.1:0", DataDir: t.TempDir(), Replicas: []string{coordinator.URL}, Key: "k"})
	if err != nil {
		t.Fatal(err)
	}
	for request, want := range map[string]string{
		"GET /instances": "Bearer k", "POST /directory/blend-lookup": "Bearer k",
		"POST /instances": "", "GET /instances/": "", "GET /instances/usage": "", "POST /directory/lookup": "",
		"GET /directory/blend-lookup": "", "DELETE /instances/a": "",
	} {
		method, path, _ := strings.Cut(request, " ")
		for key, want := range map[string]string{"": want, "Bearer other": "Bearer other"} {
			req, err := http.NewRequestWithContext(t.Context(), method, coordinator.URL+path, http.NoBody)
			if err != nil {
				t.Fatal(err)
			}
			if key != "" {
				req.Header.Set("Authorization", key)
			}
			r.replicas.keys = newKeyring("k")
			resp, err := r.replicas.RoundTrip(req)
			if err != nil {
				t.Fatal(err)
			}
			text, err := io.ReadAll(resp.Body)
			resp.Body.Close()
			if err != nil || string(text) != want {
				t.Errorf("%s with key %q: the replica got %q, %v; want %q", request, key, text, err, want)
			}
		}
	}
}

func TestRelay_LocksItsDataDirectory(t *testing.T) {
	o := Options{Addr: "127.0.0.1:0", DataDir: t.TempDir(), Replicas: []string{"http://127.0.0.1:1"}}
	first, err := New(o)
	if err == nil {
		err = first.Open()
	}
	if err != nil {
		t.Fatal(err)
	}
	second, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	if err := second.Open(); err == nil || !strings.Contains(err.Error(), "in use") {
		t.Errorf("got %v, want an error that the directory is in use", err)
	}
	ended, end := context.WithCancel(t.Context())
	end()
	if err := first.Serve(ended); err != nil {
		t.Error(err)
	}
	if _, err := New(Options{Addr: "nowhere"}); err == nil || !strings.Contains(err.Error(), "no replica") ||
		!strings.Contains(err.Error(), "host:port") {
		t.Errorf("got %v, want errors for both the address and the replicas", err)
	}
	if err := second.Open(); err != nil {
		t.Errorf("Open after the first relay stopped: got %v, want nil", err)
	}
	if err := errors.Join(second.listener.Close(), second.lock.Release()); err != nil {
		t.Error(err)
	}
}
