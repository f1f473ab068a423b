package routing

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
	"github.com/kvctrl/kvctrl/internal/sim/trace/tracetest"
)

// The same prompt of 1024 tokens is sent three times. Round robin sends the second request to the other server, and the
// third one back to the first. Computing the whole prompt takes 8 s, reading it from L2 takes 2 s, and loading it from
// a peer takes 1 s. A small L1 keeps half of the prompt, which halves these times for the third request.
func TestRun_ChargesForTransfers(t *testing.T) {
	requests := mustRead(t, `{"timestamp":0,"input_length":1024,"hash_ids":[1,2]}
		{"timestamp":20000,"input_length":1024,"hash_ids":[1,2]}
		{"timestamp":40000,"input_length":1024,"hash_ids":[1,2]}`)
	large, small := CacheSize{Capacity: 1024}, CacheSize{Capacity: 512}
	for name, tt := range map[string]struct {
		scenario  Scenario
		wantWaits []int // in seconds
	}{
		"own L1":   {scenario: Scenario{Cache: large}, wantWaits: []int{8, 8, 0}},
		"P2P":      {scenario: Scenario{Cache: large, P2P: true}, wantWaits: []int{8, 1, 0}},
		"small L1": {scenario: Scenario{Cache: small}, wantWaits: []int{8, 8, 4}},
		"local L2": {scenario: Scenario{Cache: small, L2Capacity: 1024}, wantWaits: []int{8, 8, 1}},
		"shared L2": {
			scenario:  Scenario{Cache: small, L2Capacity: 1024, SharedL2: true},
			wantWaits: []int{8, 2, 1},
		},
	} {
		s := tt.scenario
		s.Policy = RoundRobin
		s.Servers = 2
		s.Cache.Watermark = 1
		s.PrefillSpeed = 128
		s.L2Speed = 512
		s.P2PSpeed = 1024
		if got := mustRun(t, requests, s).waits; !equalSeconds(got, tt.wantWaits) {
			t.Errorf("%s: got the waits %v, want %d seconds", name, got, tt.wantWaits)
		}
	}
}

func TestRun_OnlyKVCtrlFindsTheDisksAfterARollout(t *testing.T) {
	requests := mustRead(t, tracetest.Conversations(tracetest.Options{Requests: 3000, Active: 500}))
	// loss returns how much of the hit rate a rollout costs.
	loss := func(policy Policy, l2 int64) float64 {
		s := Scenario{
			Policy: policy, Servers: 6, Cache: CacheSize{Capacity: 1 << 29, Watermark: 1}, L2Capacity: l2,
			PrefillSpeed: 1e6, WarmUp: requests.Duration() / 2,
		}
		before := mustRun(t, requests, s).HitRate()
		s.Rollout = true
		return before - mustRun(t, requests, s).HitRate()
	}
	const disk = 1 << 30
	if got := loss(KVCtrl, disk); got > 0.01 {
		t.Errorf("kvctrl with L2: got a loss of %.3f, want none", got)
	}
	for name, got := range map[string]float64{
		"kvctrl without L2": loss(KVCtrl, 0), "history": loss(RouterHistory, disk),
		"affinity": loss(SessionAffinity, disk),
	} {
		if got < 0.03 {
			t.Errorf("%s: got a loss of %.3f, want at least 0.03", name, got)
		}
	}
}

func TestNthSmallest_AgreesWithSorting(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 200 {
		values := make([]time.Duration, 1+random.IntN(50))
		for i := range values {
			values[i] = time.Duration(random.IntN(10))
		}
		sorted, n := slices.Sorted(slices.Values(values)), random.IntN(len(values))
		if got := nthSmallest(values, n); got != sorted[n] {
			t.Fatalf("got %d as element %d of %d", got, n, sorted)
		}
	}
}

// The second request shares 4 or 6 of its 10 blocks with the first, which is still decoding.
func TestKVAware_LeavesABusyServerUnlessItHasHalfOfThePrompt(t *testing.T) {
	for blocks, want := range map[string]int64{"1,2,3,4,15,16": 0, "1,2,3,4,5,6": 6 * 512} {
		requests := mustRead(t, `{"timestamp":0,"input_length":3072,"hash_ids":[1,2,3,4,5,6]}
			{"timestamp":2000,"input_length":5120,"hash_ids":[`+blocks+`,7,8,9,10]}`)
		s := Scenario{Policy: KVAware, Servers: 2, Cache: CacheSize{Capacity: 1 << 20, Watermark: 1}, PrefillSpeed: 1e6}
		if got := mustRun(t, requests, s).HitTokens; got != want {
			t.Errorf("blocks %s: got %d cached tokens, want %d", blocks, got, want)
		}
	}
}

// All requests have the same prompt, and arrive while the first is still open. They stay on one server until its lead
// in open requests exceeds balanceAbsThreshold.
func TestCacheAware_StaysWithAPromptUntilTheLoadIsUneven(t *testing.T) {
	serversByRequests := map[int]int{balanceAbsThreshold + 1: 1, balanceAbsThreshold + 2: 2}
	for count, want := range serversByRequests {
		requests := mustRead(t, strings.Repeat(`{"timestamp":0,"input_length":2048,"hash_ids":[1,2,3,4]}`+"\n", count))
		s := Scenario{
			Policy: CacheAware, Servers: 2, Cache: CacheSize{Capacity: 1 << 20, Watermark: 1}, PrefillSpeed: 1e6,
		}
		routed := slices.DeleteFunc(mustRun(t, requests, s).Routed, func(tokens int64) bool { return tokens == 0 })
		if len(routed) != want {
			t.Errorf("%d requests: got %d servers in use, want %d", count, len(routed), want)
		}
	}
}

func TestCacheAware_ChoosesTheLeastBusyServerAmongEqualPrefixes(t *testing.T) {
	router := newVLLMRouter(Scenario{Routers: 1, Servers: 3})
	candidates := []int{0, 1, 2}
	cachedTokens := []int32{512, 256, 512}
	var got []int
	for range 4 {
		request := &trace.Request{Length: 1024}
		got = append(got, router.cacheAware(request, 0, candidates, cachedTokens))
		router.started(openRequest{firstToken: time.Second})
	}
	if !slices.Equal(got, []int{0, 2, 0, 2}) {
		t.Errorf("got the servers %v, want 0 and 2 in turn", got)
	}
}
