package replay

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// cyclingRequests returns one request per second. The requests cycle through four prompts of 1024 tokens.
func cyclingRequests(t *testing.T, n int) *trace.Trace {
	var text strings.Builder
	for i := range n {
		fmt.Fprintf(&text, `{"timestamp": %d, "input_length": 1024, "hash_ids": [%d, %d]}`, 1000*i, i%4*2, i%4*2+1)
	}
	return mustRead(t, text.String())
}

// replica is a mock of kvctrl that runs drains and warm-ups immediately.
type replica struct {
	*httptest.Server
	fleet *Fleet
	mu    sync.Mutex
	jobs  []string // such as "drain s0"
	polls int      // of the latest job's status
}

func newReplica(t *testing.T) *replica {
	r := &replica{}
	m := http.NewServeMux()
	m.HandleFunc("/", func(http.ResponseWriter, *http.Request) {}) // registrations and cache events
	m.HandleFunc("POST /query", func(w http.ResponseWriter, req *http.Request) {
		var query struct {
			Tokens []int64 `json:"token_ids"`
		}
		if err := json.NewDecoder(req.Body).Decode(&query); err != nil {
			t.Error(err)
		}
		found := map[string]map[string]int{}
		for i := range r.fleet.servers {
			s := r.fleet.simulated.Server(i)
			found[s.ID()] = map[string]int{"longest_matched": s.Holds(query.Tokens)}
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"instances": found})
	})
	m.HandleFunc("POST /instances/{id}/{kind}", func(w http.ResponseWriter, req *http.Request) {
		id, kind := req.PathValue("id"), req.PathValue("kind")
		r.mu.Lock()
		defer r.mu.Unlock()
		fmt.Fprint(w, `{"event_id": "e/1"}`)
		r.polls = 0
		r.jobs = append(r.jobs, kind+" "+id)
		// A warm-up fills the named server, and a drain fills all others.
		for i := range r.fleet.servers {
			s := r.fleet.simulated.Server(i)
			receivesChunks := s.ID() != id
			if kind == "warm" {
				receivesChunks = s.ID() == id
			}
			if receivesChunks {
				r.load(t, req.Context(), s)
			}
		}
	})
	m.HandleFunc("GET /events/{id}", func(w http.ResponseWriter, req *http.Request) {
		r.mu.Lock()
		defer r.mu.Unlock()
		status := "done" // from the third poll on
		r.polls++
		if r.polls < 3 || req.PathValue("id") != "e/1" {
			status = "running"
		}
		fmt.Fprintf(w, `{"status": %q, "copied_bytes": 1000}`, status)
	})
	r.Server = httptest.NewServer(m)
	t.Cleanup(r.Close)
	return r
}

// load makes a server prefetch all four prompts from its peers.
func (r *replica) load(t *testing.T, ctx context.Context, s *simserver.Server) {
	requests := cyclingRequests(t, 4)
	for _, request := range requests.Requests {
		prompt := requests.Prompt(&request)
		body, err := json.Marshal(map[string]any{"model_name": "sim", "world_size": 1, "token_ids": prompt})
		if err != nil {
			t.Fatal(err)
		}
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+s.Addr()+"/cache/prefetches",
			bytes.NewReader(body))
		if err != nil {
			t.Error(err)
			return
		}
		answer, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Error(err)
			return
		}
		answer.Body.Close()
	}
}

// At its restart, the first server has two of the four prompts. The second server then has all four.
func TestRollingRestart_LosesACacheUnlessTheServerIsDrained(t *testing.T) {
	const (
		n             = 60    // requests
		firstUses     = 4     // Each prompt misses once in any case.
		lostByRestart = 2 + 4 // prompts of the first and of the second server
	)
	for _, c := range []struct {
		drain, warm bool
		hitPrompts  int
		jobs        string
	}{
		{hitPrompts: n - firstUses - lostByRestart, jobs: "[]"},
		{drain: true, hitPrompts: n - firstUses, jobs: "[drain s0 drain s1]"},
		{drain: true, warm: true, hitPrompts: n - firstUses, jobs: "[drain s0 warm s0 drain s1 warm s1]"},
	} {
		coordinator := newReplica(t)
		clock := NewClock(1000)
		f, err := NewFleet(2, 100, 1000, simserver.Options{
			ID: "s", Coordinators: []string{coordinator.URL}, MemoryOnly: true, Clock: clock, PeerDiscovery: -1,
		})
		if err != nil {
			t.Fatal(err)
		}
		coordinator.fleet = f
		if err := f.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
		client := &Client{Addrs: []string{coordinator.URL}}
		restarts := &RollingRestart{Interval: 10 * time.Second, Downtime: 5 * time.Second, Drain: c.drain, Warm: c.warm,
			Client: client, Clock: clock}
		r, err := f.Replay(t.Context(), cyclingRequests(t, n), withKVCtrl, &Query{Client: client, Model: "sim"},
			func(at time.Duration) error { return restarts.Advance(t.Context(), f, at) })
		if err != nil {
			t.Fatal(err)
		}
		if jobs := fmt.Sprint(coordinator.jobs); int(r.HitTokens) != 1024*c.hitPrompts || jobs != c.jobs {
			t.Errorf("got %d hits and the jobs %s, want %d and %s", r.HitTokens/1024, jobs, c.hitPrompts, c.jobs)
		}
		if restarts.Restarted != 2 || restarts.CopiedBytes != int64(1000*len(coordinator.jobs)) {
			t.Errorf("got %+v, want two restarts and 1000 bytes per job", restarts)
		}
		if err := f.Stop(); err != nil {
			t.Error(err)
		}
	}
}

func TestRollingRestart_FailsIfNoReplicaSupportsDrains(t *testing.T) {
	gone := httptest.NewServer(http.NotFoundHandler())
	defer gone.Close()
	f := newTestFleet(t, simserver.Options{})
	restarts := &RollingRestart{Interval: time.Second, Drain: true,
		Client: &Client{Addrs: []string{gone.URL}}, Clock: NewClock(1)}
	_, err := f.Replay(t.Context(), cyclingRequests(t, 9), withKVCtrl, oracle{},
		func(at time.Duration) error { return restarts.Advance(t.Context(), f, at) })
	if err == nil || err.Error() != "no replica can drain s0" {
		t.Errorf("got the error %v, want one that names the drain", err)
	}
}

func TestClock_FollowsTheSpeedAndRewindsForALateReplay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, began := NewClock(10), time.Now()
		if !c.For(t.Context(), time.Minute) || time.Since(began) != 6*time.Second {
			t.Errorf("got %s for a trace minute, want 6 s", time.Since(began))
		}
		ended := make(chan time.Duration)
		go func() {
			c.For(t.Context(), time.Minute)
			ended <- time.Since(began)
		}()
		time.Sleep(3 * time.Second)
		c.SetRealTime(true)
		time.Sleep(10 * time.Second)
		c.SetRealTime(false)
		// The first trace minute took 6 s. The second passes as 30 s in 3 s, 10 s in real time, and 20 s in 2 s.
		if took := <-ended; took != (6+3+10+2)*time.Second {
			t.Errorf("got %s, want a trace minute of which 10 s pass in real time", took)
		}
		late := c.Now().Add(-time.Minute)
		if !c.WaitOrRewind(t.Context(), late) || !c.Now().Equal(late) {
			t.Errorf("got the time %s, want it set back to %s", c.Now(), late)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if c.For(ctx, time.Hour) {
			t.Error("For with a cancelled context: got true, want false")
		}
	})
}
