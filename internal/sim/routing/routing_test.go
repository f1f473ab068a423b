package routing

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
	"github.com/kvctrl/kvctrl/internal/sim/trace/tracetest"
)

func mustRead(t *testing.T, text string) *trace.Trace {
	t.Helper()
	requests, err := trace.Read(strings.NewReader(text), trace.Format{})
	if err != nil {
		t.Fatal(err)
	}
	return requests
}

func mustRun(t *testing.T, requests *trace.Trace, s Scenario) *Result {
	t.Helper()
	result, err := Run(t.Context(), requests, s)
	if err != nil {
		t.Fatal(err)
	}
	return result
}

func equalSeconds(durations []time.Duration, seconds []int) bool {
	return slices.EqualFunc(durations, seconds, func(d time.Duration, s int) bool {
		return d == time.Duration(s)*time.Second
	})
}

// naiveCache is the reference for the cache of one server: a list of chunks, the least recently used first.
type naiveCache []trace.Segment

func (c *naiveCache) serve(prompt []trace.Segment, size CacheSize) {
	for _, chunk := range slices.Backward(prompt) {
		*c = append(slices.DeleteFunc(*c, func(other trace.Segment) bool { return other == chunk }), chunk)
	}
	limit := size.Watermark * float64(size.Capacity)
	for {
		used := float64(len(*c))
		mustEvict := used > limit || (used == limit && size.EvictionRatio > 0)
		if !mustEvict {
			return
		}
		evicted := max(1, int(used*size.EvictionRatio))
		*c = (*c)[evicted:]
	}
}

func (c naiveCache) match(prompt []trace.Segment) (tokens int32) {
	for _, chunk := range prompt {
		if !slices.Contains(c, chunk) {
			break
		}
		tokens = chunk.End
	}
	return tokens
}

func TestCaches_AgreeWithAListOfChunks(t *testing.T) {
	const servers = 3
	for seed := range uint64(20) {
		random := rand.New(rand.NewPCG(seed, 1))
		requests := mustRead(t, tracetest.Conversations(tracetest.Options{Seed: seed, Requests: 300, Active: 8}))
		size := CacheSize{Capacity: 5 + random.Int64N(100), ChunkBytes: []int64{1}, Watermark: 1}
		if seed%2 == 0 {
			size.Watermark, size.EvictionRatio = DefaultWatermark, DefaultEvictionRatio
		}
		fast, naive := newCaches(requests, servers, size), make([]naiveCache, servers)
		for i, request := range requests.Requests {
			if i == 200 {
				fast.clear()
				clear(naive)
			}
			path := requests.Path(nil, &request)
			var prompt []trace.Segment
			for _, segment := range path {
				for start := segment.Start; start < segment.End; start += trace.DefaultChunkSize {
					prompt = append(prompt, trace.Segment{ID: segment.ID, End: start + trace.DefaultChunkSize})
				}
			}
			got, want := make([]int32, servers), make([]int32, servers)
			fast.match(path, got)
			for server := range naive {
				want[server] = naive[server].match(prompt)
			}
			server := random.Int32N(servers)
			if hit := fast.serve(server, 0, path, false); !slices.Equal(got, want) || hit != want[server] {
				t.Fatalf("seed %d, request %d: got the matches %v and a hit of %d on server %d, want %v",
					seed, i, got, hit, server, want)
			}
			naive[server].serve(prompt, size)
		}
	}
}

func TestRun_RanksThePolicies(t *testing.T) {
	requests := mustRead(t, tracetest.Conversations(tracetest.Options{Requests: 3000, Active: 100}))
	run := func(policy Policy, change func(*Scenario)) *Result {
		s := Scenario{Policy: policy, Servers: 6, Cache: CacheSize{Capacity: 1 << 30, Watermark: 1}, PrefillSpeed: 1e6}
		if change != nil {
			change(&s)
		}
		return mustRun(t, requests, s)
	}
	threeRouters := func(s *Scenario) { s.Routers = 3 }
	restarts := func(s *Scenario) { s.RouterRestartInterval = 5 * time.Minute }
	best := run(Unlimited, nil).HitRate()
	for name, tt := range map[string]struct {
		result           *Result
		minLoss, maxLoss float64 // of hit rate, compared with an unlimited cache
	}{
		"kvctrl":                      {result: run(KVCtrl, nil), maxLoss: 0.01},
		"kvctrl with three routers":   {result: run(KVCtrl, threeRouters), maxLoss: 0.01},
		"kvctrl with restarts":        {result: run(KVCtrl, restarts), maxLoss: 0.01},
		"history":                     {result: run(RouterHistory, nil), maxLoss: 0.01},
		"history with three routers":  {result: run(RouterHistory, threeRouters), minLoss: 0.1, maxLoss: 0.4},
		"history with restarts":       {result: run(RouterHistory, restarts), minLoss: 0.1, maxLoss: 0.4},
		"affinity with three routers": {result: run(SessionAffinity, threeRouters), maxLoss: 0.01},
		"round robin":                 {result: run(RoundRobin, nil), minLoss: 0.25, maxLoss: 0.6},
		"round robin with P2P":        {result: run(RoundRobin, func(s *Scenario) { s.P2P = true }), maxLoss: 0},
	} {
		// The fleet is almost idle, and all prompts share their start. Even so, every policy must use all servers.
		loss, imbalance := best-tt.result.HitRate(), tt.result.Imbalance()
		if loss < tt.minLoss || loss > tt.maxLoss || imbalance > 1.3 {
			t.Errorf("%s: got a hit rate %.3f below the best and an imbalance of %.2f, want %v to %v and at most 1.3",
				name, loss, imbalance, tt.minLoss, tt.maxLoss)
		}
	}
}

func TestCaches_DoNotKeepWhatAPeerSupplied(t *testing.T) {
	requests := mustRead(t, `{"timestamp":0,"input_length":1024,"hash_ids":[1,2]}
		{"timestamp":1000,"input_length":1536,"hash_ids":[1,2,3]}`)
	first, second := requests.Path(nil, &requests.Requests[0]), requests.Path(nil, &requests.Requests[1])
	c := newCaches(requests, 2, CacheSize{Capacity: 1 << 20, Watermark: 1})
	const model, p2p = 0, true
	hits := []int32{
		c.serve(0, model, first, p2p),  // Server 0 computes 1024 tokens.
		c.serve(1, model, second, p2p), // Server 1 loads those, and computes another 512.
		c.serve(0, model, second, p2p), // Server 0 loads those 512.
	}
	if want := []int32{0, 1024, 1536}; !slices.Equal(hits, want) {
		t.Errorf("got the hits %v, want %v", hits, want)
	}
	if want := []int64{1024, 512}; !slices.Equal(c.used, want) {
		t.Errorf("got the usage %v, want %v", c.used, want)
	}
}

func TestRouter_SendsAModelOnlyToServersThatLoggedIt(t *testing.T) {
	requests := mustRead(t, tracetest.Conversations(tracetest.Options{Requests: 300, Active: 10}))
	requests.Servers = []string{"a", "b", "c"}
	requests.Models = slices.Repeat(requests.Models, 2)
	modelOfServer := []int32{0, 0, 1}
	for i := range requests.Requests {
		server := i % len(requests.Servers)
		requests.Requests[i].Server = int32(server)
		requests.Requests[i].Model = modelOfServer[server]
	}
	for _, policy := range []Policy{Observed, RoundRobin, SessionAffinity, RouterHistory, KVCtrl} {
		router := NewRouter(requests, Scenario{Policy: policy, Servers: 3, PrefillSpeed: 1000})
		for _, request := range requests.Requests {
			if server := router.Route(&request, nil, make([]int32, 3)); modelOfServer[server] != request.Model {
				t.Fatalf("%s: got server %d for model %d", policy, server, request.Model)
			}
		}
	}
}

func TestRouter_ForgetsTheLoadWhenItRestarts(t *testing.T) {
	requests := mustRead(t, `{"timestamp":0,"input_length":1024,"hash_ids":[1,2]}
		{"timestamp":2000,"input_length":1024,"hash_ids":[3,4]}`)
	for _, policy := range []Policy{RouterHistory, KVCtrl} {
		// The first server is still busy when the second request arrives, but a restarted router does not know that.
		for interval, want := range map[time.Duration]string{0: "[1024 1024]", time.Second: "[2048 0]"} {
			result := mustRun(t, requests, Scenario{
				Policy: policy, Servers: 2, Cache: CacheSize{Capacity: 1 << 20, Watermark: 1}, PrefillSpeed: 100,
				RouterRestartInterval: interval,
			})
			if got := fmt.Sprint(result.Routed); got != want {
				t.Errorf("%s, restart interval %s: got the routed tokens %s, want %s", policy, interval, got, want)
			}
		}
	}
}
