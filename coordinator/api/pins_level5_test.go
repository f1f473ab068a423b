package api

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

func (p pinClient) wantChunks(path string, want int) {
	p.t.Helper()
	if got := p.do("GET", path, "", 200); got.Chunks != want {
		p.t.Errorf("%s: got %+v, want %d chunks", path, got, want)
	}
}

func TestPins_OneIDFollowsAConversation(t *testing.T) {
	withPins(t, registry.Level5, 3, func(p pinClient, c *replicas) {
		const session = `,"pin_id":"s","ttl_seconds":600`
		for i, turn := range []string{"a", "ab", "ab1", "abc", "abcde"} {
			pinClient{p.t, c.all[i%3]}.pin(turn, session, 200)
		}
		for _, other := range []string{"abc", "abcdx", "1"} {
			if got := p.pin(other, session, 409); got.Code != "pin_conflict" {
				p.t.Errorf("%s: got %+v, want pin_conflict", other, got)
			}
		}
		p.wantChunks("/cache/pins/s?consistency=linearizable", 5)
		p.pin("ax", session+`,"replace":true`, 200)
		p.wantObjects("s")
		p.wantKeys(2)
		p.unpin("abcde", "", 404)
		p.unpin("ax", "", 200)

		p.pin("a", `,"replace":true`, 422)
		p.pin("a", `,"event_id":"e"`, 200)
		p.pin("ab", `,"event_id":"e"`, 409) // An idempotency key stands for one request.
	})
}

func TestPins_LateRetryOfAnEarlierTurnHasNoEffect(t *testing.T) {
	withPins(t, registry.Level5, 1, func(p pinClient, _ *replicas) {
		const session = `,"pin_id":"s","ttl_seconds":600,"replace":true`
		p.pin("abc", session+`,"event_id":"1"`, 200)
		p.pin("a", session+`,"event_id":"2"`, 200)
		time.Sleep(10 * time.Second)
		p.pin("abc", session+`,"event_id":"1"`, 200)
		p.wantChunks("/cache/pins/s", 1)
	})
}

func TestPins_IDsBelongToATenant(t *testing.T) {
	withPins(t, registry.Level5, 1, func(p pinClient, _ *replicas) {
		const id = `,"pin_id":"x","event_id":"e"`
		for salt, prompt := range map[string]string{"": "a", "t": "bc", "u": "def"} {
			p.pin(prompt, id+`,"cache_salt":"`+salt+`"`, 200)
			p.wantChunks("/cache/pins/x?cache_salt="+salt, len(prompt))
		}
		for _, method := range []string{"GET", "DELETE"} {
			if got := p.do(method, "/cache/pins/x", "", 409); got.Code != "pin_ambiguous" {
				p.t.Errorf("%s without a tenant: got %+v, want pin_ambiguous", method, got)
			}
			p.do(method, "/cache/pins/x?cache_salt=other", "", 404)
		}
		p.do("DELETE", "/cache/pins/x?cache_salt=", "", 200)
		p.unpin("bc", `,"pin_id":"x","cache_salt":"t"`, 200)
		p.wantChunks("/cache/pins/x", 3) // The only tenant with the ID need not be named.
		p.do("DELETE", "/cache/pins/x", "", 200)
		p.wantObjects()

		// Tenants also have their own idempotency keys.
		for _, salt := range []string{"v", "w"} {
			p.pin("a", `,"event_id":"k","cache_salt":"`+salt+`"`, 200)
			p.do("DELETE", "/cache/pins/k?event_id=release&cache_salt="+salt, "", 200)
			p.wantObjects()
			p.pin("a", `,"event_id":"k","cache_salt":"`+salt+`"`, 409)
		}
	})
}

func TestPins_Level4KeepsItsRulesUntilTheUpgrade(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, c *replicas) {
		const session = `,"pin_id":"s","ttl_seconds":600`
		p.pin("a", session, 200)
		p.pin("ab", session, 409)
		p.pin("a", session+`,"cache_salt":"t"`, 409)
		if got := p.pin("x", session+`,"replace":true`, 503); got.Code != "not_ready" {
			p.t.Errorf("replace at level 4: got %+v, want not_ready", got)
		}
		p.do("DELETE", "/cache/pins/s?cache_salt=t", "", 404)
		p.wantObjects("s")

		c.level = registry.Level5
		c.restart()
		p.pin("ab", session, 200)
		p.pin("a", session+`,"cache_salt":"t"`, 200)
		p.wantObjects("s", "s")
		p.wantKeys(3)
	})
}
