package replay

import (
	"context"
	"encoding/json"
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
	"github.com/kvctrl/kvctrl/internal/sim/trace/tracetest"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

const sampleTrace = `{"timestamp": 0, "input_length": 1024, "output_length": 5, "hash_ids": [0, 1]}
{"timestamp": 100, "input_length": 1400, "output_length": 5, "hash_ids": [0, 2, 3]}

{"timestamp": 9000, "input_length": 1536, "output_length": 5, "hash_ids": [0, 1, 4]}
{"timestamp": 9001, "input_length": 1030, "output_length": 5, "hash_ids": [0, 2, 5]}
{"timestamp": 30000, "input_length": 1024, "output_length": 5, "hash_ids": [0, 1]}
`

var withKVCtrl = routing.Scenario{Policy: routing.KVCtrl}

// oracle is an Index that inspects the servers themselves.
type oracle struct{}

func (oracle) Match(_ context.Context, f *Fleet, prompt []int64, cached []int32) bool {
	for i, s := range f.servers {
		cached[i] = int32(s.Holds(prompt))
	}
	return true
}

func mustRead(t *testing.T, text string) *trace.Trace {
	t.Helper()
	requests, err := trace.Read(strings.NewReader(text), trace.Format{})
	if err != nil {
		t.Fatal(err)
	}
	return requests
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
func TestReplay_ReachesTheExpectedHitsAndLatency(t *testing.T) {
	f := newTestFleet(t, simserver.Options{})
	r, err := f.Replay(t.Context(), mustRead(t, sampleTrace), withKVCtrl, oracle{}, nil)
	if err != nil {
		t.Fatal(err)
	}
	if r.PromptTokens != 1024+1400+1536+1030+1024 || r.HitTokens != 3*1024 || r.Wait(100) != 1400*time.Millisecond {
		t.Errorf("got %+v, want three hits of 1024 tokens and a latency of up to 1.4 s", r.Result)
	}
}

// The baselines come from a model, and the live run from simulated servers. They are comparable only if the two agree.
func TestBaselines_AgreeWithSimulatedServers(t *testing.T) {
	requests := mustRead(t, tracetest.Conversations(tracetest.Options{Requests: 600, Active: 30}))
	for _, memoryOnly := range []bool{false, true} {
		b := Benchmark{Servers: 3, Capacity: 40, MemoryOnly: memoryOnly, PrefillSpeed: 20_000, Routers: 1}
		if memoryOnly {
			b.Capacity *= l2Factor
		}
		baselines, err := b.RunBaselines(t.Context(), requests)
		if err != nil {
			t.Fatal(err)
		}
		for _, model := range baselines {
			f, err := NewFleet(b.Servers, b.Capacity, b.PrefillSpeed, simserver.Options{
				ID: "s", Coordinators: []string{"http://127.0.0.1:1"}, Flush: -1, MemoryOnly: memoryOnly,
			})
			if err != nil {
				t.Fatal(err)
			}
			simulated, err := f.Replay(t.Context(), requests, b.scenario(requests, model), oracle{}, nil)
			if err != nil {
				t.Fatal(err)
			}
			if math.Abs(model.HitRate()-simulated.HitRate()) > 0.02 {
				t.Errorf("memory only %t, %+v: got a hit rate of %.3f in the model and %.3f with simulated servers",
					memoryOnly, model, model.HitRate(), simulated.HitRate())
			}
		}
	}
}

func TestQuery_FailsOverAndCountsAQueryAsFailedOnlyIfNoReplicaResponds(t *testing.T) {
	f := newTestFleet(t, simserver.Options{Model: "m"})
	gone := "http://" + testutil.ClosedAddr(t)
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
	client := &Client{Addrs: []string{gone, replica.URL}}
	index := &Query{Client: client, Model: "m"}
	r, err := f.Replay(t.Context(), mustRead(t, sampleTrace), withKVCtrl, index, func(at time.Duration) error {
		responds = at < 30*time.Second
		return nil
	})
	if err != nil || r.HitTokens < 2*1024 || r.FailedQueries != 1 {
		t.Errorf("got %+v and the error %v, want two hits and then one failed query", r.Result, err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := f.Replay(ctx, mustRead(t, sampleTrace), withKVCtrl, index, nil); err == nil {
		t.Error("got no error with a cancelled context, want one")
	}
}
