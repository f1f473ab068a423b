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
	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
)

// fakeReplicas is an http.RoundTripper that simulates replicas with one function per host, and records the hosts
// that were requested.
type fakeReplicas struct {
	hosts map[string]replicaFunc

	mu        sync.Mutex
	requested []string // requested hosts, in order
}

// replicaFunc is the behavior of one simulated replica.
type replicaFunc func(*http.Request) (*http.Response, error)

func (f *fakeReplicas) RoundTrip(req *http.Request) (*http.Response, error) {
	f.mu.Lock()
	f.requested = append(f.requested, req.URL.Host)
	f.mu.Unlock()
	defer req.Body.Close()
	return f.hosts[req.URL.Host](req)
}

// order returns the requested hosts in order, separated by spaces.
func (f *fakeReplicas) order() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return strings.Join(f.requested, " ")
}

func respondsWith(status int, body string) replicaFunc {
	return func(*http.Request) (*http.Response, error) {
		return &http.Response{StatusCode: status, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(body))},
			nil
	}
}

func hangs(req *http.Request) (*http.Response, error) {
	<-req.Context().Done()
	return nil, req.Context().Err()
}

func refusesConnection(*http.Request) (*http.Response, error) {
	return nil, &net.OpError{Op: "dial", Err: errors.New("connection refused")}
}

func resetsConnection(*http.Request) (*http.Response, error) {
	return nil, &net.OpError{Op: "read", Err: errors.New("connection reset by peer")}
}

// newTestRelay returns a relay with an open spool whose replicas are the hosts a, b, … of f. Host a is preferred.
func newTestRelay(t *testing.T, f *fakeReplicas, o Options) *Relay {
	t.Helper()
	for i := range len(f.hosts) {
		o.Replicas = append(o.Replicas, "http://"+string(rune('a'+i)))
	}
	o.Addr, o.DataDir = "127.0.0.1:0", t.TempDir()
	r, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	r.replicas.transport = f
	r.replicas.list.Load().preferred.Store(0)
	if r.spool, err = openSpool(r.DataDir, r.MaxBytes); err != nil {
		t.Fatal(err)
	}
	return r
}

// fakeCoordinator tracks the sequence numbers of event batches as a coordinator does, and counts gaps and duplicates.
type fakeCoordinator struct {
	mu         sync.Mutex
	lastSeq    int
	missing    int
	duplicates int
	malformed  []string
	accepted   chan int // receives the sequence number of each new batch; may be nil
}

type batch struct {
	Seq int `json:"seq"`
}

func eventBody(seq int) string { return fmt.Sprintf(`{"batches":[{"seq":%d}]}`, seq) }

// ingest records the batch in req and returns the response status.
func (coord *fakeCoordinator) ingest(req *http.Request) int {
	if req.URL.Path != "/events" {
		return http.StatusNotFound
	}
	var body struct{ Batches []batch }
	text, err := io.ReadAll(req.Body)
	if err == nil && req.Header.Get("Content-Encoding") == "zstd" {
		text, err = contentcoding.NewDecoder().DecodeAll(text, make([]byte, 0, 64<<10))
	}
	if err != nil {
		return http.StatusBadRequest // the relay was killed, or could not read the body itself
	}
	if err = json.Unmarshal(text, &body); err == nil && len(body.Batches) == 0 {
		return http.StatusOK
	}
	coord.mu.Lock()
	defer coord.mu.Unlock()
	if err != nil || len(body.Batches) != 1 || req.Header.Get(rest.HeaderCommit) == "" {
		coord.malformed = append(coord.malformed, fmt.Sprintf("%v, %+v, %v", err, body, req.Header))
		return http.StatusUnprocessableEntity
	}
	switch seq := body.Batches[0].Seq; {
	case seq <= coord.lastSeq:
		coord.duplicates++
	default:
		coord.missing += seq - coord.lastSeq - 1
		coord.lastSeq = seq
		if coord.accepted != nil {
			coord.accepted <- seq
		}
	}
	return http.StatusOK
}

// respond is the replicaFunc of a healthy replica.
func (coord *fakeCoordinator) respond(req *http.Request) (*http.Response, error) {
	return respondsWith(coord.ingest(req), "{}")(req)
}

func (coord *fakeCoordinator) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	w.WriteHeader(coord.ingest(req))
}

// wantAllUpTo fails the test unless exactly the batches 1 to last arrived, in order.
func (coord *fakeCoordinator) wantAllUpTo(t *testing.T, last int) {
	t.Helper()
	coord.mu.Lock()
	defer coord.mu.Unlock()
	if coord.lastSeq != last || coord.missing != 0 || len(coord.malformed) != 0 {
		t.Errorf("the coordinator has batches up to %d, without %d of them, and %q; want all up to %d", coord.lastSeq,
			coord.missing, coord.malformed, last)
	}
}
