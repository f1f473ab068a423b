package api

import (
	"testing"
	"time"
)

// wantChunks checks the number of chunks of the pin at a path.
func (p pinClient) wantChunks(path string, want int) {
	p.t.Helper()
	if got := p.do("GET", path, "", 200); got.Chunks != want {
		p.t.Errorf("%s: got %+v, want %d chunks", path, got, want)
	}
}

func TestPins_OneIDFollowsAConversation(t *testing.T) {
	withPins(t, 3, func(p pinClient, c *replicas) {
		session := pinRequest{id: "s", ttl: 600}
		for i, turn := range []string{"a", "ab", "ab1", "abc", "abcde"} {
			pinClient{p.t, c.all[i%3]}.pin(session.withPrompt(turn), 200)
		}
		for _, other := range []string{"abc", "abcdx", "1"} {
			if got := p.pin(session.withPrompt(other), 409); got.Code != "pin_conflict" {
				p.t.Errorf("%s: got %+v, want pin_conflict", other, got)
			}
		}
		p.wantChunks("/cache/pins/s?consistency=linearizable", 5)
		p.pin(pinRequest{prompt: "ax", id: "s", ttl: 600, replace: true}, 200)
		p.wantObjects("s")
		p.wantKeys(2)
		p.unpin(pinRequest{prompt: "abcde"}, 404)
		p.unpin(pinRequest{prompt: "ax"}, 200)

		p.pin(pinRequest{prompt: "a", replace: true}, 422)
		p.pin(pinRequest{prompt: "a", eventID: "e"}, 200)
		p.pin(pinRequest{prompt: "ab", eventID: "e"}, 409) // An idempotency key stands for one request.
	})
}

func TestPins_LateRetryOfAnEarlierTurnHasNoEffect(t *testing.T) {
	withPins(t, 1, func(p pinClient, _ *replicas) {
		firstTurn := pinRequest{prompt: "abc", id: "s", ttl: 600, replace: true, eventID: "1"}
		secondTurn := pinRequest{prompt: "a", id: "s", ttl: 600, replace: true, eventID: "2"}
		p.pin(firstTurn, 200)
		p.pin(secondTurn, 200)
		time.Sleep(10 * time.Second)
		p.pin(firstTurn, 200)
		p.wantChunks("/cache/pins/s", 1)
	})
}

func TestPins_IDsBelongToATenant(t *testing.T) {
	withPins(t, 1, func(p pinClient, _ *replicas) {
		for tenant, prompt := range map[string]string{"": "a", "t": "bc", "u": "def"} {
			p.pin(pinRequest{prompt: prompt, id: "x", eventID: "e", tenant: tenant}, 200)
			p.wantChunks("/cache/pins/x?cache_salt="+tenant, len(prompt))
		}
		for _, method := range []string{"GET", "DELETE"} {
			if got := p.do(method, "/cache/pins/x", "", 409); got.Code != "pin_ambiguous" {
				p.t.Errorf("%s without a tenant: got %+v, want pin_ambiguous", method, got)
			}
			p.do(method, "/cache/pins/x?cache_salt=other", "", 404)
		}
		p.do("DELETE", "/cache/pins/x?cache_salt=", "", 200)
		p.unpin(pinRequest{prompt: "bc", id: "x", tenant: "t"}, 200)
		p.wantChunks("/cache/pins/x", 3) // The only tenant with the ID need not be named.
		p.do("DELETE", "/cache/pins/x", "", 200)
		p.wantObjects()

		// Tenants also have their own idempotency keys.
		for _, tenant := range []string{"v", "w"} {
			request := pinRequest{prompt: "a", eventID: "k", tenant: tenant}
			p.pin(request, 200)
			p.do("DELETE", "/cache/pins/k?event_id=release&cache_salt="+tenant, "", 200)
			p.wantObjects()
			p.pin(request, 409)
		}
	})
}
