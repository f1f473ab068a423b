package routing

import (
	"fmt"
	"testing"
	"time"
)

// Each request takes 8 s on the only server, which caches nothing. A turn is sent no earlier than thinkTime (1 s) after
// the response to the previous turn of its session, and its wait begins when it is sent.
func TestRun_TurnsWaitForThePreviousResponse(t *testing.T) {
	type request struct{ second, session int }
	for name, tt := range map[string]struct {
		requests  []request
		wantWaits []int // in seconds, in the order in which the requests are sent
	}{
		"one conversation": {
			requests:  []request{{second: 0, session: 1}, {second: 2, session: 1}, {second: 4, session: 1}},
			wantWaits: []int{8, 8, 8},
		},
		// All are sent on time, and finish after 8, 16 and 24 s.
		"three conversations": {
			requests:  []request{{second: 0, session: 1}, {second: 2, session: 2}, {second: 4, session: 3}},
			wantWaits: []int{8, 14, 20},
		},
		// The first two are sent together, and the third waits for both.
		"parallel requests": {
			requests:  []request{{second: 0, session: 1}, {second: 0, session: 1}, {second: 2, session: 1}},
			wantWaits: []int{8, 16, 8},
		},
		// Session 2 is sent at 4 s and finishes at 16 s. The postponed turn is sent at 9 s and finishes at 24 s.
		"overtaken by a client": {
			requests:  []request{{second: 0, session: 1}, {second: 2, session: 1}, {second: 4, session: 2}},
			wantWaits: []int{8, 12, 15},
		},
	} {
		text := ""
		for i, r := range tt.requests {
			text += fmt.Sprintf(`{"timestamp":%d,"session_id":%d,"input_length":1536,"hash_ids":[0,%d,%d]}`+"\n",
				1000*r.second, r.session, 1+2*i, 2+2*i)
		}
		s := Scenario{Policy: RoundRobin, Servers: 1, Cache: CacheSize{Watermark: 1}, PrefillSpeed: 192}
		got := mustRun(t, mustRead(t, text), s).waits
		if !equalSeconds(got, tt.wantWaits) {
			t.Errorf("%s: got the waits %v, want %d seconds", name, got, tt.wantWaits)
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
