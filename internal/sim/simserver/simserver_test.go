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

// standIn is a coordinator that takes everything, with the real directory.
type standIn struct {
	*httptest.Server
	mu    sync.Mutex
	known directory.Directory
	asked []string
	fail  map[string]int // statuses for the next requests, by their method
}

func newStandIn(t *testing.T) *standIn {
	s := &standIn{fail: map[string]int{}}
	s.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return // the server was killed
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		what := r.Method + " " + r.URL.Path
		if status := s.fail[what]; status != 0 {
			delete(s.fail, what)
			http.Error(w, "not now", status)
			return
		}
		if r.URL.Path != "/events" {
			s.asked = append(s.asked, what)
			return
		}
		batches, err := wire.ReadEvents(body, nil)
		if err != nil {
			t.Errorf("%v in %.300s", err, body)
		}
		for _, b := range batches {
			if v := s.known.Apply(&b); v != directory.Applied {
				t.Errorf("verdict %d on %.300s", v, body)
			}
		}
	}))
	t.Cleanup(s.Close)
	return s
}

func (s *standIn) refuse(what string, status int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fail[what] = status
}

// has returns how many chunks of a prompt the directory lists for a server: in any tier, in L1
// and in L2.
func (s *standIn) has(t *testing.T, id string, ranks int, prompt []int64) [3]int {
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
	for _, p := range s.known.Chunks().Match(layout, h.Hashes(nil, ids), nil) {
		if p.Instance == id {
			return [3]int{p.Chunks, p.L1, p.L2}
		}
	}
	return [3]int{}
}

var eventually = memlog.Eventually

func sequence(from, n int) []int64 {
	out := make([]int64, n)
	for i := range out {
		out[i] = int64(from + i)
	}
	return out
}

func start(t *testing.T, c *standIn, change func(*Options)) *Server {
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

// TestServer_Reports: what a server holds is what the coordinator knows.
func TestServer_Reports(t *testing.T) {
	c := newStandIn(t)
	s := start(t, c, func(o *Options) {
		o.Capacity = 4
		o.EvictionInterval = -1
	})
	prompt := sequence(0, 14)
	if n := s.Serve(prompt); n != 12 {
		t.Errorf("stored %d tokens, want the three full chunks", n)
	}
	eventually(t, "both tiers are known", func() bool { return c.has(t, "a", 2, prompt) == [3]int{3, 3, 3} })
	if n := s.Serve(prompt); n != 0 {
		t.Errorf("stored %d tokens again", n)
	}
	s.Serve(sequence(100, 8)) // L1 has no room for the last two chunks any more
	eventually(t, "the eviction is known", func() bool { return c.has(t, "a", 2, prompt) == [3]int{3, 1, 3} })
	if n := s.Holds(prompt); n != 12 {
		t.Errorf("holds %d", n)
	}

	ask := map[string]any{"model_name": "sim", "world_size": 2, "token_ids": prompt, "cache_salt": "a"}
	status, got := do(t, s, "POST", "/cache/prefetches", ask)
	if status != 202 || got["chunks"] != 3.0 {
		t.Errorf("prefetch: %d %v", status, got)
	}
	eventually(t, "the prefetch is known", func() bool { return c.has(t, "a", 2, prompt) == [3]int{3, 3, 3} })
	path := fmt.Sprint("/cache/prefetches/", got["request_id"])
	status, got = do(t, s, "GET", path, nil)
	if status != 200 || got["found_keys"] != 6.0 {
		t.Errorf("prefetched: %d %v", status, got)
	}
	status, _ = do(t, s, "GET", path, nil)
	if status != 404 {
		t.Errorf("prefetched twice: %d", status)
	}
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
	all := strings.Join(c.asked, ",")
	if !strings.HasPrefix(all, "POST /instances,PUT /config/chunk-size,") ||
		!strings.HasSuffix(all, ",DELETE /instances/a") {
		t.Errorf("asked %s", all)
	}
}

// TestFleet_Peers: a server loads what another one has in memory.
func TestFleet_Peers(t *testing.T) {
	c := newStandIn(t)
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
		t.Errorf("loaded %v", got)
	}
}

// stopped is a clock that is set by hand.
type stopped struct {
	realTime
	at atomic.Int64 // seconds
}

func (c *stopped) Now() time.Time { return time.Unix(c.at.Load(), 0) }

// TestFleet_Link: two prefetches share the link of their source, and what arrives needs room.
func TestFleet_Link(t *testing.T) {
	c, clock := newStandIn(t), &stopped{}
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
		at   int64
		want string
	}{{5, "pending pending 0 8"}, {6, "completed completed 12 0"}} {
		clock.at.Store(step.at)
		got := ""
		for i := range paths {
			if status, said := do(t, f.Server(i+1), "GET", paths[i], nil); status == 404 {
				got += "completed "
			} else {
				got += said["status"].(string) + " "
			}
		}
		got += fmt.Sprint(f.Server(1).Holds(prompt), " ", f.Server(2).Holds(other))
		if got != step.want {
			t.Errorf("after %d s: %s, want %s", step.at, got, step.want)
		}
	}
}

// TestServer_Keep: a prompt to be kept survives full tiers, but no delete.
func TestServer_Keep(t *testing.T) {
	c := newStandIn(t)
	kept := sequence(0, 8)
	s := start(t, c, func(o *Options) {
		o.Capacity = 3
		o.Keep = [][]int64{kept}
		o.Adapter = "s3"
		o.EvictionInterval = -1
	})
	s.Serve(kept)
	for i := range 20 { // L2 has room for twelve
		s.Serve(sequence(100*(i+1), 8))
	}
	if st := s.Stats(); st.L1 != 2*2 || st.L2 != 12*2 {
		t.Errorf("got %d objects in L1 and %d in L2, want 4 (below the watermark) and 24", st.L1, st.L2)
	}
	eventually(t, "the prompt is in both tiers", func() bool { return c.has(t, "a", 2, kept) == [3]int{2, 2, 2} })
	_, page := do(t, s, "GET", "/cache/objects", nil)
	var keys []any
	for _, e := range page["entries"].([]any) {
		keys = append(keys, e.(map[string]any)["key"])
	}
	do(t, s, "DELETE", "/cache/objects", map[string]any{"keys": keys, "tier": "all"})
	if n := s.Holds(kept); n != 0 {
		t.Errorf("%d tokens after the delete", n)
	}
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
}

func TestServer_ListsAndDeletes(t *testing.T) {
	c := newStandIn(t)
	s := start(t, c, func(o *Options) { o.Adapter = "s3" })
	prompt := sequence(0, 12)
	s.Serve(prompt)
	eventually(t, "the prompt is known", func() bool { return c.has(t, "a", 2, prompt)[0] == 3 })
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
		t.Fatalf("%d keys listed", len(keys))
	}
	status, got := do(t, s, "DELETE", "/cache/objects", map[string]any{"keys": keys, "tier": "all"})
	if status != 200 || got["deleted"] != 12.0 {
		t.Errorf("delete: %d %v", status, got)
	}
	eventually(t, "the delete is known", func() bool { return c.has(t, "a", 2, prompt)[0] == 0 })
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
}

// TestServer_CoordinatorFails: a lost report is counted, a forgotten server registers again, and
// a replica that cannot be reached is followed by the next.
func TestServer_CoordinatorFails(t *testing.T) {
	c := newStandIn(t)
	gone := "http://" + testutil.ClosedAddr(t)
	c.refuse("POST /instances", 503)
	s := start(t, c, func(o *Options) { o.Coordinators = []string{gone, c.URL} })
	c.refuse("PUT /instances/a/heartbeat", 404)
	eventually(t, "it is registered again", func() bool { return s.Stats().Registered == 2 })
	s.Store(sequence(20, 4))
	eventually(t, "the first report", func() bool { return s.Stats().Batches > 0 })
	c.refuse("POST /events", 503)
	s.Store(sequence(0, 12))
	eventually(t, "the loss is counted", func() bool { return s.Stats().Lost == 12 })
	s.Serve(sequence(50, 12))
	eventually(t, "the coordinator knows of it", func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.known.BatchStats().Dropped == 12
	})
	if err := s.Kill(); err != nil {
		t.Error(err)
	}
}

func TestServer_RefusedForGood(t *testing.T) {
	c := newStandIn(t)
	c.refuse("PUT /config/chunk-size", 409)
	s, err := New(Options{ID: "a", Coordinators: []string{c.URL}})
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Start(t.Context()); err == nil || !strings.Contains(err.Error(), "409") {
		t.Errorf("started: %v", err)
	}
}

func TestFleet_Run(t *testing.T) {
	c := newStandIn(t)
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
		t.Errorf("%+v", st)
	}
	if err := f.Stop(); err != nil {
		t.Error(err)
	}
}
