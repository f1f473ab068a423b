package httpapi

import (
	"cmp"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// fakeNode is a replica that leads, unless told otherwise.
type fakeNode struct {
	follows  bool
	leader   cluster.Leader                             // used if follows is set; empty if there is no leader
	place    func() (leads bool, leader cluster.Leader) // if set, overrides follows and leader
	id       string                                     // defaults to n1
	identity cluster.Identity
	ready    error
	lagging  error
	read     func(ctx context.Context, r cluster.Read) (cluster.Freshness, error)
	snapshot func(ctx context.Context) error
	join     func(ctx context.Context, r cluster.JoinRequest) (cluster.JoinResult, error)
	leave    func(ctx context.Context, nodeID string, force bool) error
	transfer func(ctx context.Context, nodeID string) error
	toLeader http.RoundTripper
	status   cluster.Status
	counters cluster.Counters

	connectivity atomic.Int32 // a cluster.Connectivity
}

func (n *fakeNode) Lagging() error { return n.lagging }

func (n *fakeNode) Connectivity() cluster.Connectivity {
	return cluster.Connectivity(n.connectivity.Load())
}

var _ Node = (*fakeNode)(nil)

func (n *fakeNode) NodeID() string             { return cmp.Or(n.id, "n1") }
func (n *fakeNode) Identity() cluster.Identity { return n.identity }
func (n *fakeNode) now() (leads bool, leader cluster.Leader) {
	switch {
	case n.place != nil:
		return n.place()
	case n.follows:
		return false, n.leader
	}
	return true, cluster.Leader{NodeID: "n1", URL: "http://n1:9000"}
}
func (n *fakeNode) IsLeader() bool { leads, _ := n.now(); return leads }
func (n *fakeNode) Leader() (cluster.Leader, bool) {
	_, l := n.now()
	return l, l.NodeID != ""
}
func (n *fakeNode) LeaderTransport() http.RoundTripper {
	if n.toLeader == nil {
		return roundTripper(func(*http.Request) (*http.Response, error) { return nil, cluster.ErrNoLeader })
	}
	return n.toLeader
}
func (n *fakeNode) Join(ctx context.Context, r cluster.JoinRequest) (cluster.JoinResult, error) {
	if n.join != nil {
		return n.join(ctx, r)
	}
	return cluster.JoinResult{}, cluster.ErrUnreachable
}
func (n *fakeNode) Leave(ctx context.Context, nodeID string, force bool) error {
	if n.leave != nil {
		return n.leave(ctx, nodeID, force)
	}
	return cluster.ErrUnknownNode
}
func (n *fakeNode) Transfer(ctx context.Context, nodeID string) error {
	if n.transfer != nil {
		return n.transfer(ctx, nodeID)
	}
	return cluster.ErrNotVoter
}
func (n *fakeNode) Status() cluster.Status     { return n.status }
func (n *fakeNode) Counters() cluster.Counters { return n.counters }
func (n *fakeNode) Ready() error               { return n.ready }
func (n *fakeNode) Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error) {
	if n.read != nil {
		return n.read(ctx, r)
	}
	return cluster.Freshness{Index: 7, Staleness: 1500 * time.Microsecond}, nil
}
func (n *fakeNode) Snapshot(ctx context.Context) error {
	if n.snapshot != nil {
		return n.snapshot(ctx)
	}
	return nil
}

func (*fakeNode) Health() map[string]statecheck.Health { return nil }
func (*fakeNode) CheckTotals() statecheck.Totals       { return statecheck.Totals{} }
func (*fakeNode) CallLeader(context.Context, string, []byte) ([]byte, error) {
	return nil, cluster.ErrUnreachable
}
func (*fakeNode) CallMember(context.Context, string, string, []byte) ([]byte, error) {
	return nil, cluster.ErrUnreachable
}
func (*fakeNode) Backup(context.Context) (*cluster.Backup, error) { return nil, cluster.ErrStarting }
func (*fakeNode) ReplaceState(context.Context, io.Reader) (uint64, error) {
	return 0, cluster.ErrStarting
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// fakeState is a real registry without a log.
type fakeState struct {
	reg      atomic.Pointer[registry.Registry]
	applied  func() uint64
	digested uint64 // index of the digest
}

func newState() *fakeState {
	s := &fakeState{applied: func() uint64 { return 7 }, digested: 8}
	s.reg.Store(registry.New(registry.Options{Shards: 4}))
	s.Registry().RaiseLevel(registry.NewestLevel)
	return s
}

func (s *fakeState) Registry() *registry.Registry { return s.reg.Load() }
func (s *fakeState) Applied() uint64              { return s.applied() }
func (s *fakeState) Digest() (uint64, registry.Digest) {
	return s.digested, s.Registry().Digest()
}
func (s *fakeState) Operation(id string) (registry.Event, bool) { return s.Registry().Event(id) }
func (s *fakeState) Operations(filter registry.EventFilter, limit int) []registry.Event {
	return s.Registry().Events(filter, limit)
}
func (s *fakeState) Stats() fsm.Stats {
	return fsm.Stats{Entries: 21, Operations: 22, Duplicates: 23, Restores: 24}
}

// fakeExecutor returns what the test specifies.
type fakeExecutor struct {
	do     func(ctx context.Context, c executor.Command) (registry.Event, error)
	health func(ctx context.Context, instance string, deadline time.Duration) ([]executor.WorkerHealth, error)
	stats  executor.Stats
}

func (e *fakeExecutor) Do(ctx context.Context, c executor.Command) (registry.Event, error) {
	if e.do != nil {
		return e.do(ctx, c)
	}
	return registry.Event{}, &executor.UnknownInstanceError{Instance: c.Source.Instance}
}

func (e *fakeExecutor) Health(ctx context.Context, instance string,
	deadline time.Duration) ([]executor.WorkerHealth, error) {
	if e.health != nil {
		return e.health(ctx, instance, deadline)
	}
	return nil, nil
}
func (e *fakeExecutor) Stats() executor.Stats { return e.stats }

type fakeIngest struct{ stats ingest.Stats }

func (i *fakeIngest) Stats() ingest.Stats { return i.stats }

// rig is a server with fake dependencies.
type rig struct {
	t     testing.TB
	node  *fakeNode
	state *fakeState
	exec  *fakeExecutor
	in    *fakeIngest
	s     *Server
}

func newRig(t testing.TB, change ...func(*Options)) *rig {
	t.Helper()
	r := &rig{t: t, node: &fakeNode{}, state: newState(), exec: &fakeExecutor{}, in: &fakeIngest{}}
	collector := reports.New(reports.Options{Registry: r.state.Registry, IsCurrent: func() bool { return true }})
	o := Options{Node: r.node, State: r.state, Executor: r.exec, Ingest: r.in, Reports: collector, Version: "test",
		Addr: "127.0.0.1:0", Finder: finder(t, "builtin@0")}
	if _, isFuzzer := t.(*testing.F); testing.Verbose() && !isFuzzer { // A fuzz target must not log to its F.
		o.Logger = hclog.New(&hclog.LoggerOptions{Output: testWriter{t}, Level: hclog.Debug})
	}
	for _, f := range change {
		f(&o)
	}
	if o.Query == nil {
		o.Query = query.New([]routers.Finder{&Engines{r.state, o.Finder}}, nil)
	}
	s, err := New(o)
	testutil.Must(t, err)
	r.s = s
	return r
}

// finder returns a finder with one profile, or with auto and seeds.
func finder(t testing.TB, profile string, seeds ...string) *promptkeys.Finder {
	t.Helper()
	f, err := promptkeys.New(promptkeys.Options{Profile: profile, Seeds: seeds})
	testutil.Must(t, err)
	return f
}

type testWriter struct{ t testing.TB }

func (w testWriter) Write(b []byte) (int, error) {
	w.t.Log(strings.TrimSpace(string(b)))
	return len(b), nil
}

// send makes a request without a network.
func (r *rig) send(method, target, body string, headers ...string) *httptest.ResponseRecorder {
	r.t.Helper()
	req := httptest.NewRequest(method, target, strings.NewReader(body))
	if method == http.MethodPost {
		req.Header.Set("Content-Type", "application/json")
	}
	for i := 0; i+1 < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	w := httptest.NewRecorder()
	r.s.Handler().ServeHTTP(w, req)
	return w
}

func (r *rig) post(target, body string) *httptest.ResponseRecorder {
	r.t.Helper()
	return r.send(http.MethodPost, target, body)
}

func (r *rig) get(target string) *httptest.ResponseRecorder {
	r.t.Helper()
	return r.send(http.MethodGet, target, "")
}

// want checks a response's status and, unless body is empty, its exact body.
func want(t testing.TB, w *httptest.ResponseRecorder, status int, body string) {
	t.Helper()
	hasWrongBody := body != "" && w.Body.String() != body
	if w.Code != status || hasWrongBody {
		t.Fatalf("response:\n got %d %s\nwant %d %s", w.Code, w.Body, status, body)
	}
}

// registeredAt is the time at which a rig's workers register and store chunks, in Unix microseconds.
const registeredAt = 1_700_000_000_250_000

// register registers a worker.
func (r *rig) register(instance string, worker int64) {
	url := "127.0.0.1:7000"
	r.state.Registry().Register(registry.Registration{
		Instance: instance, Worker: worker, IP: "127.0.0.1", Port: 8000 + worker,
		PeerInitURL: &url, At: registeredAt,
	})
}

// admit makes a worker hold keys.
func (r *rig) admit(instance string, worker int64, location string, keys ...lmcache.Key) {
	ops := registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: instance, Worker: worker},
		Location: location}, At: registeredAt}
	for _, k := range keys {
		ops.Keys = append(ops.Keys, registry.Key(k))
	}
	if res := r.state.Registry().ApplyOps(ops); res.Unknown || res.Rejected != "" {
		r.t.Fatalf("got result %+v, want the keys to be admitted", res)
	}
}

// chain returns the keys of a prompt under a profile.
func chain(t testing.TB, profile string, tokens []int64) []lmcache.Key {
	t.Helper()
	p, err := lmcache.ParseProfile(profile)
	testutil.Must(t, err)
	return p.Chain(tokens, lmcache.DefaultChunkSize, true)
}

// counting returns n consecutive tokens, starting with first.
func counting(first, n int) []int64 {
	out := make([]int64, n)
	for i := range out {
		out[i] = int64(first + i)
	}
	return out
}
