package replay

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

const sampleTrace = `{"timestamp": 0, "input_length": 1024, "output_length": 5, "hash_ids": [0, 1]}
{"timestamp": 100, "input_length": 1400, "output_length": 5, "hash_ids": [0, 2, 3]}

{"timestamp": 9000, "input_length": 1536, "output_length": 5, "hash_ids": [0, 1, 4]}
{"timestamp": 9001, "input_length": 1030, "output_length": 5, "hash_ids": [0, 2, 5]}
{"timestamp": 30000, "input_length": 1024, "output_length": 5, "hash_ids": [0, 1]}
`

func sampleRequests(t *testing.T) []Request {
	t.Helper()
	return mustRead(t, sampleTrace, Format{}).Requests
}

func newTestFleet(t *testing.T, o simserver.Options) *Fleet {
	t.Helper()
	o.ID, o.Coordinators, o.Flush = "s", []string{"http://127.0.0.1:1"}, -1
	f, err := NewFleet(2, 100, 1000, o)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// The first prompt takes 1.024 s, so the second one goes to the other server. Later prompts follow their prefixes.
func TestPolicies_ReachTheExpectedHitsAndLatency(t *testing.T) {
	for _, c := range []struct {
		policy     Policy
		hitTokens  int
		maxLatency time.Duration
	}{
		{Oracle{}, 1024 + 1024 + 1024, 1400 * time.Millisecond},
		{&RoundRobin{}, 1024 + 1024 + 1024, 1400 * time.Millisecond},
		{FirstBlockHash{}, 512 + 1024 + 1024 + 1024, 1812 * time.Millisecond},
	} {
		r, err := newTestFleet(t, simserver.Options{}).Replay(t.Context(), sampleRequests(t), c.policy, nil)
		if err != nil {
			t.Fatal(err)
		}
		if r.Requests != 5 || r.PromptTokens != 1024+1400+1536+1030+1024 || r.HitTokens != c.hitTokens ||
			r.Latencies[4] != c.maxLatency {
			t.Errorf("got %+v, want %d hit tokens and a latency of up to %v", r, c.hitTokens, c.maxLatency)
		}
	}
}

func TestQuery_FailsOverAndCountsAQueryAsFailedOnlyIfNoReplicaResponds(t *testing.T) {
	f := newTestFleet(t, simserver.Options{Model: "m"})
	gone := httptest.NewServer(http.NotFoundHandler())
	gone.Close()
	responds := true
	replica := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var query struct {
			Model  string  `json:"model_name"`
			Tokens []int64 `json:"token_ids"`
		}
		if err := json.NewDecoder(r.Body).Decode(&query); err != nil || query.Model != "m" {
			t.Errorf("got %+v and the error %v, want a query for model m", query, err)
		}
		if !responds {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		type matched struct {
			Longest int `json:"longest_matched"`
		}
		found := map[string]matched{}
		for _, s := range f.servers {
			found[s.ID()] = matched{s.Holds(query.Tokens)}
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"instances": found})
	}))
	defer replica.Close()
	client := &Client{Addrs: []string{gone.URL, replica.URL}}
	policy := &Query{Client: client, Model: "m", RouterRestarts: []time.Duration{time.Second}}
	r, err := f.Replay(t.Context(), sampleRequests(t), policy, func(at time.Duration) error {
		responds = at < 30*time.Second
		return nil
	})
	if err != nil || r.HitTokens != 3*1024 || r.FailedQueries != 1 {
		t.Errorf("got %+v and the error %v, want the oracle's hits and one failed query", r, err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := f.Replay(ctx, sampleRequests(t), policy, nil); err == nil {
		t.Error("got no error with a cancelled context, want one")
	}
}
