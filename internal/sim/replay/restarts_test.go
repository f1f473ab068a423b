package replay

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// talks returns requests in which four prompts of 1024 tokens return again and again, one each second.
func talks(n int) (all []Request) {
	for i := range n {
		prompt := uint32(i % 4)
		all = append(all, Request{time.Duration(i) * time.Second, 1024, []uint32{2 * prompt, 2*prompt + 1}})
	}
	return all
}

// replica is a stand-in for one of kvctrld that drains servers at once. The first time, its leader is lost.
type replica struct {
	*httptest.Server
	fleet *Fleet
	mu    sync.Mutex
	asked []string
	looks int
	lost  bool
}

func newReplica(t *testing.T) *replica {
	r := &replica{}
	m := http.NewServeMux()
	m.HandleFunc("/", func(http.ResponseWriter, *http.Request) {}) // what servers tell it
	m.HandleFunc("POST /query", func(w http.ResponseWriter, req *http.Request) {
		var asked struct {
			Tokens []int64 `json:"token_ids"`
		}
		if err := json.NewDecoder(req.Body).Decode(&asked); err != nil {
			t.Error(err)
		}
		found := map[string]map[string]int{}
		for i := range r.fleet.servers {
			s := r.fleet.all.Server(i)
			found[s.ID()] = map[string]int{"longest_matched": s.Holds(asked.Tokens)}
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"instances": found})
	})
	m.HandleFunc("POST /instances/{id}/{what}", func(w http.ResponseWriter, req *http.Request) {
		id, what := req.PathValue("id"), req.PathValue("what")
		r.mu.Lock()
		defer r.mu.Unlock()
		fmt.Fprint(w, `{"event_id": "e/1"}`)
		r.looks = 0
		if n := len(r.asked); n > 0 && r.asked[n-1] == what+" "+id {
			return
		}
		r.asked = append(r.asked, what+" "+id)
		for i := range r.fleet.servers {
			if s := r.fleet.all.Server(i); (s.ID() == id) == (what == "warm") {
				r.load(t, req.Context(), s)
			}
		}
	})
	m.HandleFunc("GET /events/{id}", func(w http.ResponseWriter, req *http.Request) {
		r.mu.Lock()
		defer r.mu.Unlock()
		if !r.lost {
			r.lost = true
			fmt.Fprint(w, `{"status": "interrupted"}`)
			return
		}
		status := "done"
		if r.looks++; r.looks < 3 || req.PathValue("id") != "e/1" {
			status = "running"
		}
		fmt.Fprintf(w, `{"status": %q, "copied_bytes": 1000}`, status)
	})
	r.Server = httptest.NewServer(m)
	t.Cleanup(r.Close)
	return r
}

// load has a server load all prompts that another one has.
func (r *replica) load(t *testing.T, ctx context.Context, s *simserver.Server) {
	for _, prompt := range talks(4) {
		body, err := json.Marshal(map[string]any{"model_name": "sim", "world_size": 1, "token_ids": prompt.Prompt()})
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

// TestRestarts: what a server had is computed again after its restart, unless it was drained. The first one has two of
// the four prompts, and the second one all of them, since the first one comes back with none.
func TestRestarts(t *testing.T) {
	const n = 60
	for _, c := range []struct {
		drain, warm bool
		had         int // prompts
		asked       string
	}{
		{false, false, n - 4 - 2 - 4, "[]"},
		{true, false, n - 4, "[drain s0 drain s1]"},
		{true, true, n - 4, "[drain s0 warm s0 drain s1 warm s1]"},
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
		ask := &Query{Addrs: []string{coordinator.URL}, Model: "sim"}
		restarts := &Restarts{Every: 10 * time.Second, Away: 5 * time.Second, Drain: c.drain, Warm: c.warm,
			Ask: ask, Clock: clock}
		r, err := f.Play(t.Context(), talks(n), ask,
			func(at time.Duration) error { return restarts.Go(t.Context(), f, at) })
		if err != nil {
			t.Fatal(err)
		}
		if asked := fmt.Sprint(coordinator.asked); r.Had != 1024*c.had || asked != c.asked {
			t.Errorf("%d prompts were there, asked %s; want %d and %s", r.Had/1024, asked, c.had, c.asked)
		}
		if restarts.Restarted != 2 || restarts.Copied != int64(1000*len(coordinator.asked)) {
			t.Errorf("%+v, want two restarts and 1000 bytes of each order", restarts)
		}
		if err := f.Stop(); err != nil {
			t.Error(err)
		}
	}
}

// TestRestarts_Refused: a replica that cannot drain ends the play.
func TestRestarts_Refused(t *testing.T) {
	gone := httptest.NewServer(http.NotFoundHandler())
	defer gone.Close()
	f := fleet(t, simserver.Options{})
	restarts := &Restarts{Every: time.Second, Drain: true, Ask: &Query{Addrs: []string{gone.URL}}, Clock: NewClock(1)}
	_, err := f.Play(t.Context(), talks(9), Perfect{},
		func(at time.Duration) error { return restarts.Go(t.Context(), f, at) })
	if err == nil || err.Error() != "no replica can drain s0" {
		t.Errorf("%v", err)
	}
}

func TestClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, began := NewClock(10), time.Now()
		if !c.For(t.Context(), time.Minute) || time.Since(began) != 6*time.Second {
			t.Errorf("a minute takes %s, want 6 s", time.Since(began))
		}
		ended := make(chan time.Duration)
		go func() {
			c.For(t.Context(), time.Minute)
			ended <- time.Since(began)
		}()
		time.Sleep(3 * time.Second)
		c.Real(true)
		time.Sleep(10 * time.Second)
		c.Real(false)
		if took := <-ended; took != 6*time.Second+3*time.Second+10*time.Second+2*time.Second {
			t.Errorf("%s, want a minute of which 10 s are real", took)
		}
		late := c.Now().Add(-time.Minute)
		if !c.Reach(t.Context(), late) || !c.Now().Equal(late) {
			t.Errorf("it shows %s, want the time of those who are late, %s", c.Now(), late)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if c.For(ctx, time.Hour) {
			t.Error("it does not say that its context has ended")
		}
	})
}
