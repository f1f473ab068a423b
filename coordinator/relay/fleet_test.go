package relay

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// fleet stands for the replicas, without a network. Each host has a function that answers.
type fleet struct {
	hosts map[string]func(*http.Request) (*http.Response, error)

	mu    sync.Mutex
	asked []string // hosts, in order
}

func (f *fleet) RoundTrip(req *http.Request) (*http.Response, error) {
	f.mu.Lock()
	f.asked = append(f.asked, req.URL.Host)
	f.mu.Unlock()
	defer req.Body.Close()
	return f.hosts[req.URL.Host](req)
}

func (f *fleet) order() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return strings.Join(f.asked, " ")
}

func says(status int, body string) func(*http.Request) (*http.Response, error) {
	return func(*http.Request) (*http.Response, error) {
		return &http.Response{StatusCode: status, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(body))},
			nil
	}
}

func hangs(req *http.Request) (*http.Response, error) {
	<-req.Context().Done()
	return nil, req.Context().Err()
}

func refuses(*http.Request) (*http.Response, error) {
	return nil, &net.OpError{Op: "dial", Err: errors.New("connection refused")}
}

func resets(*http.Request) (*http.Response, error) {
	return nil, &net.OpError{Op: "read", Err: errors.New("connection reset by peer")}
}

// onFleet returns a relay with a spool whose replicas are a, b, … of f. a is asked first.
func onFleet(t *testing.T, f *fleet, o Options) *Relay {
	t.Helper()
	for i := range len(f.hosts) {
		o.Replicas = append(o.Replicas, "http://"+string(rune('a'+i)))
	}
	o.Addr, o.DataDir = "127.0.0.1:0", t.TempDir()
	r, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	r.replicas.http = f
	r.replicas.best.Store(0)
	if r.spool, err = openSpool(r.DataDir, r.MaxBytes); err != nil {
		t.Fatal(err)
	}
	return r
}

// gate is the part of a coordinator that matters here: it takes batches in order of seq.
type gate struct {
	mu       sync.Mutex
	last     int
	missing  int
	repeated int
	faults   []string
	took     chan int // each number taken; may be nil
}

type batch struct {
	Seq int `json:"seq"`
}

func bodyOf(seq int) string { return fmt.Sprintf(`{"batches":[{"seq":%d}]}`, seq) }

func (g *gate) take(req *http.Request) int {
	var body struct{ Batches []batch }
	text, err := io.ReadAll(req.Body)
	if err != nil {
		return http.StatusBadRequest // the relay was killed, or could not read the body itself
	}
	err = json.Unmarshal(text, &body)
	g.mu.Lock()
	defer g.mu.Unlock()
	if err != nil || len(body.Batches) != 1 || req.Header.Get(rest.HeaderCommit) == "" {
		g.faults = append(g.faults, fmt.Sprintf("%v, %+v, %v", err, body, req.Header))
		return http.StatusUnprocessableEntity
	}
	switch seq := body.Batches[0].Seq; {
	case seq <= g.last:
		g.repeated++
	default:
		g.missing += seq - g.last - 1
		g.last = seq
		if g.took != nil {
			g.took <- seq
		}
	}
	return http.StatusOK
}

func (g *gate) check(t *testing.T, last int) {
	t.Helper()
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.last != last || g.missing != 0 || len(g.faults) != 0 {
		t.Errorf("the coordinator has batches up to %d, without %d of them, and %q; want all up to %d", g.last,
			g.missing, g.faults, last)
	}
}
