package simserver

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// fakeCoordinator accepts every request, and applies cache events to a real directory.
type fakeCoordinator struct {
	*httptest.Server
	mu       sync.Mutex
	dir      directory.Directory
	requests []string       // the method and path of each, except for cache events
	fail     map[string]int // by method and path, the status with which the next such request fails
}

func newFakeCoordinator(t *testing.T) *fakeCoordinator {
	s := &fakeCoordinator{fail: map[string]int{}}
	newest := map[string]directory.Batch{} // by server, a batch of its latest process
	s.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return // the server was killed
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		route := r.Method + " " + r.URL.Path
		if status := s.fail[route]; status != 0 {
			delete(s.fail, route)
			http.Error(w, "not now", status)
			return
		}
		if r.URL.Path != "/events" {
			s.requests = append(s.requests, route)
			return
		}
		batches, err := wire.ReadEvents(body, nil)
		if err != nil {
			t.Errorf("invalid events: %v in %.300s", err, body)
		}
		for _, b := range batches {
			want := directory.Applied
			if b.Incarnation < newest[b.Instance].Incarnation {
				want = directory.Stale // A killed process's last request can come after its successor's first.
			} else {
				newest[b.Instance] = b
			}
			if got := s.dir.Apply(&b); got != want {
				t.Errorf("got the verdict %d on %.300s, want %d", got, body, want)
			}
		}
	}))
	t.Cleanup(s.Close)
	return s
}

// refuse makes the next request for a route fail.
func (s *fakeCoordinator) refuse(route string, status int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fail[route] = status
}

// chunkCounts are numbers of chunks, by tier.
type chunkCounts struct{ anyTier, l1, l2 int }

// listed returns how many chunks of a prompt the directory lists for the server that start creates.
func (s *fakeCoordinator) listed(t *testing.T, prompt []int64) chunkCounts {
	const id, ranks = "a", 2
	h, err := tokens.New(tokens.Blake3, 4)
	if err != nil {
		t.Fatal(err)
	}
	ids := make([]uint32, len(prompt))
	for i := range ids {
		ids[i] = uint32(prompt[i])
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	layout := chunks.SingleNodeLayout(chunks.Family{Model: "sim", Salt: "a", Width: 32}, ranks)
	for _, p := range s.dir.Chunks().Match(layout, h.Hashes(nil, ids), nil) {
		if p.Instance == id {
			return chunkCounts{anyTier: p.Chunks, l1: p.L1, l2: p.L2}
		}
	}
	return chunkCounts{}
}

// awaitListed waits until the directory lists the given chunks of a prompt.
func (s *fakeCoordinator) awaitListed(t *testing.T, what string, prompt []int64, want chunkCounts) {
	t.Helper()
	eventually(t, what, func() bool { return s.listed(t, prompt) == want })
}

var eventually = memlog.Eventually

func sequence(from, n int) []int64 {
	out := make([]int64, n)
	for i := range out {
		out[i] = int64(from + i)
	}
	return out
}

// start starts a server with two ranks and chunks of four tokens.
func start(t *testing.T, c *fakeCoordinator, change func(*Options)) *Server {
	t.Helper()
	o := Options{ID: "a", Coordinators: []string{c.URL}, Salt: "a", Ranks: 2, ChunkSize: 4,
		Heartbeat: 2 * time.Millisecond, Flush: 2 * time.Millisecond, Patience: time.Minute}
	if change != nil {
		change(&o)
	}
	s, err := New(o)
	if err == nil {
		err = s.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// do sends a request to a server, and returns the status and the JSON object of its response.
func do(t *testing.T, s *Server, method, path string, body any) (int, map[string]any) {
	t.Helper()
	text, err := json.Marshal(body)
	if err != nil {
		t.Fatal(err)
	}
	req, err := http.NewRequestWithContext(t.Context(), method, "http://"+s.Addr()+path, bytes.NewReader(text))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	defer http.DefaultClient.CloseIdleConnections()
	var v map[string]any
	if err := json.NewDecoder(resp.Body).Decode(&v); err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, v
}

// TestServer_Reports tests that the directory follows a server's stores, evictions and prefetches.
func TestServer_Reports(t *testing.T) {
	c := newFakeCoordinator(t)
	s := start(t, c, func(o *Options) {
		o.Capacity = 4
		o.EvictionInterval = -1
	})
	prompt := sequence(0, 14)
	if n := s.Serve(prompt); n != 12 {
		t.Errorf("stored %d tokens, want the three full chunks", n)
	}
	c.awaitListed(t, "both tiers are known", prompt, chunkCounts{anyTier: 3, l1: 3, l2: 3})
	if n := s.Serve(prompt); n != 0 {
		t.Errorf("stored %d tokens again, want 0", n)
	}
	s.Serve(sequence(100, 8)) // L1 has no room for the last two chunks any more
	c.awaitListed(t, "the eviction is known", prompt, chunkCounts{anyTier: 3, l1: 1, l2: 3})
	if n := s.Holds(prompt); n != 12 {
		t.Errorf("after the eviction: got %d tokens, want 12", n)
	}

	request := map[string]any{"model_name": "sim", "world_size": 2, "token_ids": prompt, "cache_salt": "a"}
	status, got := do(t, s, "POST", "/cache/prefetches", request)
	if status != 202 || got["chunks"] != 3.0 {
		t.Errorf("prefetch: got %d %v, want 202 and 3 chunks", status, got)
	}
	c.awaitListed(t, "the prefetch is known", prompt, chunkCounts{anyTier: 3, l1: 3, l2: 3})
	path := fmt.Sprint("/cache/prefetches/", got["request_id"])
	status, got = do(t, s, "GET", path, nil)
	if status != 200 || got["found_keys"] != 6.0 {
		t.Errorf("first poll: got %d %v, want 200 and 6 keys", status, got)
	}
	status, _ = do(t, s, "GET", path, nil)
	if status != 404 {
		t.Errorf("second poll: got %d, want 404", status)
	}
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
	all := strings.Join(c.requests, ",")
	if !strings.HasPrefix(all, "POST /instances,PUT /config/chunk-size,") ||
		!strings.HasSuffix(all, ",DELETE /instances/a") {
		t.Errorf("got the requests %s, want a registration first and a deregistration last", all)
	}
}

// TestFleet_Peers tests that a server prefetches from the L1 of a peer.
func TestFleet_Peers(t *testing.T) {
	c := newFakeCoordinator(t)
	f, err := NewFleet(FleetOptions{Servers: 2, Server: Options{
		Coordinators: []string{c.URL}, ChunkSize: 4, PeerDiscovery: -1,
	}})
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	defer f.Stop()
	prompt := sequence(0, 8)
	f.Server(0).Serve(prompt)
	_, got := do(t, f.Server(1), "POST", "/cache/prefetches",
		map[string]any{"model_name": "sim", "world_size": 1, "token_ids": prompt})
	_, got = do(t, f.Server(1), "GET", fmt.Sprint("/cache/prefetches/", got["request_id"]), nil)
	if got["found_keys"] != 2.0 || f.Server(1).Holds(prompt) != 8 {
		t.Errorf("got %v, want both chunks to be loaded", got)
	}
}

// manualClock shows the time that a test has set.
type manualClock struct {
	realTime
	at atomic.Int64 // seconds
}

func (c *manualClock) Now() time.Time { return time.Unix(c.at.Load(), 0) }

// TestFleet_Link tests that two prefetches share the link of their source, and evict other chunks when they arrive.
// Each transfers 300 bytes over a link of 100 bytes per second, so together they take six seconds.
func TestFleet_Link(t *testing.T) {
	c, clock := newFakeCoordinator(t), &manualClock{}
	f, err := NewFleet(FleetOptions{Servers: 3, Server: Options{
		Coordinators: []string{c.URL}, ChunkSize: 4, Capacity: 4, MemoryOnly: true, ChunkBytes: 100,
		Link: 100, Clock: clock, PeerDiscovery: -1, EvictionInterval: -1,
	}})
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	defer f.Stop()
	prompt, other := sequence(0, 12), sequence(100, 8)
	f.Server(0).Serve(prompt)
	f.Server(2).Serve(other)
	var paths []string
	for i := 1; i < 3; i++ {
		_, got := do(t, f.Server(i), "POST", "/cache/prefetches",
			map[string]any{"model_name": "sim", "world_size": 1, "token_ids": prompt})
		paths = append(paths, fmt.Sprint("/cache/prefetches/", got["request_id"]))
	}
	for _, step := range []struct {
		second     int64
		wantStatus string // of both prefetches
		wantPrompt int    // tokens on server 1
		wantOther  int    // tokens of the other prompt on server 2
	}{
		{second: 5, wantStatus: "pending", wantPrompt: 0, wantOther: 8},
		{second: 6, wantStatus: "completed", wantPrompt: 12, wantOther: 0},
	} {
		clock.at.Store(step.second)
		for i, path := range paths {
			code, response := do(t, f.Server(i+1), "GET", path, nil)
			status := response["status"]
			if code == http.StatusNotFound { // The server has forgotten the completed prefetch.
				status = "completed"
			}
			if status != step.wantStatus {
				t.Errorf("after %d s: got %v on server %d, want %s", step.second, status, i+1, step.wantStatus)
			}
		}
		if got := f.Server(1).Holds(prompt); got != step.wantPrompt {
			t.Errorf("after %d s: server 1 holds %d tokens, want %d", step.second, got, step.wantPrompt)
		}
		if got := f.Server(2).Holds(other); got != step.wantOther {
			t.Errorf("after %d s: server 2 holds %d other tokens, want %d", step.second, got, step.wantOther)
		}
	}
}

// TestServer_Keep tests that a prompt in Options.Keep is never evicted, but can be deleted.
func TestServer_Keep(t *testing.T) {
	c := newFakeCoordinator(t)
	kept := sequence(0, 8)
	s := start(t, c, func(o *Options) {
		o.Capacity = 3
		o.Keep = [][]int64{kept}
		o.Adapter = "s3"
		o.EvictionInterval = -1
	})
	s.Serve(kept)
	for i := range 20 { // L2 has room for 12 chunks.
		s.Serve(sequence(100*(i+1), 8))
	}
	const ranks = 2
	if st := s.Stats(); st.L1 != 2*ranks || st.L2 != 12*ranks {
		t.Errorf("got %d objects in L1 and %d in L2, want 4 (below the watermark) and 24", st.L1, st.L2)
	}
	c.awaitListed(t, "the prompt is in both tiers", kept, chunkCounts{anyTier: 2, l1: 2, l2: 2})
	_, page := do(t, s, "GET", "/cache/objects", nil)
	var keys []any
	for _, e := range page["entries"].([]any) {
		keys = append(keys, e.(map[string]any)["key"])
	}
	do(t, s, "DELETE", "/cache/objects", map[string]any{"keys": keys, "tier": "all"})
	if n := s.Holds(kept); n != 0 {
		t.Errorf("got %d tokens after the delete, want 0", n)
	}
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
}

func TestServer_ListsAndDeletes(t *testing.T) {
	c := newFakeCoordinator(t)
	s := start(t, c, func(o *Options) { o.Adapter = "s3" })
	prompt := sequence(0, 12)
	s.Serve(prompt)
	eventually(t, "the prompt is known", func() bool { return c.listed(t, prompt).anyTier == 3 })
	var keys []any
	for token := ""; ; {
		status, page := do(t, s, "GET", "/cache/objects?adapter=s3&page_size=4&page_token="+token, nil)
		if status != 200 {
			t.Fatal(status, page)
		}
		for _, e := range page["entries"].([]any) {
			keys = append(keys, e.(map[string]any)["key"])
		}
		next, more := page["next_page_token"].(string)
		if !more {
			break
		}
		token = next
	}
	if len(keys) != 6 {
		t.Fatalf("got %d keys, want 3 chunks of 2 ranks", len(keys))
	}
	status, got := do(t, s, "DELETE", "/cache/objects", map[string]any{"keys": keys, "tier": "all"})
	if status != 200 || got["deleted"] != 12.0 {
		t.Errorf("delete: got %d %v, want 200 and 6 objects from each tier", status, got)
	}
	eventually(t, "the delete is known", func() bool { return c.listed(t, prompt).anyTier == 0 })
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
}

// TestServer_CoordinatorFails tests that a server skips an unreachable replica, registers again after the coordinator
// has forgotten it, and counts the events of a failed report as lost.
func TestServer_CoordinatorFails(t *testing.T) {
	c := newFakeCoordinator(t)
	gone := "http://" + testutil.ClosedAddr(t)
	c.refuse("POST /instances", 503)
	s := start(t, c, func(o *Options) { o.Coordinators = []string{gone, c.URL} })
	c.refuse("PUT /instances/a/heartbeat", 404)
	eventually(t, "it is registered again", func() bool { return s.Stats().Registered == 2 })
	s.Store(sequence(20, 4))
	eventually(t, "the first report", func() bool { return s.Stats().Batches > 0 })
	c.refuse("POST /events", 503)
	s.Store(sequence(0, 12)) // 3 chunks on 2 ranks in 2 tiers make 12 events.
	eventually(t, "the loss is counted", func() bool { return s.Stats().Lost == 12 })
	s.Serve(sequence(50, 12))
	eventually(t, "the coordinator knows of it", func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.dir.BatchStats().Dropped == 12
	})
	if err := s.Kill(); err != nil {
		t.Error(err)
	}
}

func TestServer_RefusedForGood(t *testing.T) {
	c := newFakeCoordinator(t)
	c.refuse("PUT /config/chunk-size", 409)
	s, err := New(Options{ID: "a", Coordinators: []string{c.URL}})
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Start(t.Context()); err == nil || !strings.Contains(err.Error(), "409") {
		t.Errorf("Start() = %v, want an error with the status 409", err)
	}
}

func TestFleet_Run(t *testing.T) {
	c := newFakeCoordinator(t)
	f, err := NewFleet(FleetOptions{Servers: 3, Seed: 1, Server: Options{Coordinators: []string{c.URL}, ChunkSize: 4,
		Capacity: 40, EvictionInterval: -1, Flush: 2 * time.Millisecond, Patience: time.Minute}})
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ran := make(chan struct{})
	go func() { defer close(ran); f.Run(ctx, 0) }()
	eventually(t, "events", func() bool { return f.Stats().Entries > 10_000 })
	cancel()
	<-ran
	if err := f.Restart(t.Context(), 1); err != nil {
		t.Error(err)
	}
	f.Server(1).Serve(sequence(0, 4))
	eventually(t, "the new process reports", func() bool { return f.Server(1).Stats().Entries > 0 })
	if st := f.Stats(); st.Lost > 0 {
		t.Errorf("got %+v, want no lost events", st)
	}
	if err := f.Stop(); err != nil {
		t.Error(err)
	}
}
