package routing

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

// Each request takes 8 s on the only server, and shares nothing with the others.
func TestRun_TurnsWaitForThePreviousResponse(t *testing.T) {
	type request struct{ milliseconds, session int }
	for name, tt := range map[string]struct {
		requests []request
		want     []time.Duration // in seconds
	}{
		"one conversation":      {[]request{{0, 1}, {2000, 1}, {4000, 1}}, []time.Duration{8, 8, 8}},
		"three conversations":   {[]request{{0, 1}, {2000, 2}, {4000, 3}}, []time.Duration{8, 14, 20}},
		"parallel requests":     {[]request{{0, 1}, {0, 1}, {2000, 1}}, []time.Duration{8, 16, 8}},
		"overtaken by a client": {[]request{{0, 1}, {2000, 1}, {4000, 2}}, []time.Duration{8, 12, 15}},
	} {
		text := ""
		for i, r := range tt.requests {
			text += fmt.Sprintf(`{"timestamp":%d,"session_id":%d,"input_length":1536,"hash_ids":[0,%d,%d]}`+"\n",
				r.milliseconds, r.session, 1+2*i, 2+2*i)
		}
		s := Scenario{Policy: RoundRobin, Servers: 1, Cache: CacheSize{Watermark: 1}, PrefillSpeed: 192}
		got := mustRun(t, mustRead(t, text), s).waits
		if !slices.EqualFunc(got, tt.want, func(got, want time.Duration) bool { return got == want*time.Second }) {
			t.Errorf("%s: got the waits %v, want %d seconds", name, got, tt.want)
		}
	}
}

// The second request is stored as soon as it is routed, and evicts the first one while that is still being computed.
func TestRun_PostponedTurnFindsItsPreviousPrompt(t *testing.T) {
	requests := mustRead(t, `{"timestamp":0,"session_id":1,"input_length":1024,"hash_ids":[1,2]}
		{"timestamp":1000,"session_id":2,"input_length":1024,"hash_ids":[3,4]}
		{"timestamp":2000,"session_id":1,"input_length":1536,"hash_ids":[1,2,5]}`)
	s := Scenario{Policy: RoundRobin, Servers: 1, Cache: CacheSize{Capacity: 1024, Watermark: 1}, PrefillSpeed: 128}
	if got := mustRun(t, requests, s).HitTokens; got != 1024 {
		t.Errorf("got %d cached tokens, want 1024", got)
	}
	s.Rollout, s.WarmUp = true, time.Second
	if got := mustRun(t, requests, s).HitTokens; got != 0 {
		t.Errorf("got %d cached tokens on a server that was replaced meanwhile, want none", got)
	}
}
