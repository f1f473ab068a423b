package api

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// pinClient sends pin requests to one replica. Its prompts have one chunk of two tokens per letter, and one token per
// digit.
type pinClient struct {
	t *testing.T
	r *testReplica
}

// withPins runs f with a cluster at a format level whose chunk size is 2.
func withPins(t *testing.T, level, size int, f func(p pinClient, c *replicas)) {
	withCluster(t, replicas{level: level}, size, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "PUT", "/config/chunk-size", `{"chunk_size":2}`), 200, "")
		f(pinClient{t, c.all[0]}, c)
	})
}

func pinBody(prompt, fields string) string {
	var ids []uint32
	for _, symbol := range prompt {
		ids = append(ids, uint32(symbol))
		if symbol > '9' {
			ids = append(ids, uint32(symbol))
		}
	}
	body, _ := json.Marshal(ids)
	return fmt.Sprintf(`{"model_name":"m","world_size":1,"token_ids":%s%s}`, body, fields)
}

// pinReply has the fields of all responses of the pin routes.
type pinReply struct {
	ID      string  `json:"pin_id"`
	Expires float64 `json:"expires_at"`
	Kind    string
	Chunks  int
	Code    string
	Detail  json.RawMessage
}

func (p pinClient) do(method, path, body string, status int, headers ...string) (reply pinReply) {
	p.t.Helper()
	w := p.r.send(p.t, method, path, body, headers...)
	if err := json.Unmarshal(w.Body.Bytes(), &reply); err != nil || w.Code != status {
		p.t.Errorf("%s %s %.200s: got %d %s, want %d", method, path, body, w.Code, w.Body, status)
	}
	return reply
}

func (p pinClient) pin(prompt, fields string, status int, headers ...string) pinReply {
	p.t.Helper()
	return p.do("POST", "/cache/pins", pinBody(prompt, fields), status, headers...)
}

func (p pinClient) unpin(prompt, fields string, status int) {
	p.t.Helper()
	p.do("DELETE", "/cache/pins?must_be_pinned=true", pinBody(prompt, fields), status)
}

// wantObjects checks the list of pins. Generated IDs are compared by their kind.
func (p pinClient) wantObjects(want ...string) {
	p.t.Helper()
	var list struct{ Pins []pinReply }
	w := p.r.send(p.t, "GET", "/cache/pin-objects?consistency=linearizable", "")
	err := json.Unmarshal(w.Body.Bytes(), &list)
	var got []string
	for _, pin := range list.Pins {
		if pin.Kind != "named" {
			pin.ID = pin.Kind
		}
		got = append(got, pin.ID)
	}
	if err != nil || !slices.Equal(got, want) {
		p.t.Errorf("pins: got %q, %v; want %q", got, err, want)
	}
}

func (p pinClient) wantKeys(want int) {
	p.t.Helper()
	if got, _ := p.r.dir.Pins("", "", 0, 0); got != want {
		p.t.Errorf("pinned keys: got %d, want %d", got, want)
	}
}

func TestPins_RetryWithAnIDPinsOnce(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, _ *replicas) {
		for _, test := range []struct{ fields, header, wantID string }{
			{`,"pin_id":"a.b_c:d-1"`, "", "a.b_c:d-1"},
			{`,"pin_id":"a","event_id":"b"`, "c", "a"},
			{`,"event_id":"b"`, "c", "b"},
			{"", `"c"`, "c"},
			{"", "not/an+id=", "key-[0-9a-f]{32}"},
		} {
			var id string
			for range 2 {
				id = p.pin("ab", test.fields, 200, "Idempotency-Key", test.header).ID
			}
			if !regexp.MustCompile("^" + test.wantID + "$").MatchString(id) {
				p.t.Errorf("%+v: got ID %q, want a match for %q", test, id, test.wantID)
			}
			if got := p.do("GET", "/cache/pins/"+id, "", 200); got.Chunks != 2 || got.Expires != 0 {
				p.t.Errorf("%s: got %+v, want 2 chunks without an expiry", id, got)
			}
			for _, other := range []string{"ac", "a", "ab1", "1"} {
				if got := p.pin(other, test.fields, 409, "Idempotency-Key", test.header); got.Code != "pin_conflict" {
					p.t.Errorf("ID %s with prompt %s: got %+v, want pin_conflict", id, other, got)
				}
			}
			p.unpin("ab", "", 200)
			p.wantKeys(0)
			p.do("GET", "/cache/pins/"+id, "", 404)
			p.do("DELETE", "/cache/pins/"+id, "", 404)
		}
	})
}

func TestPins_LateRequestWithAnIdempotencyKeyHasNoEffect(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, _ *replicas) {
		for id, fields := range map[string]string{"e": `,"event_id":"e"`, "x": `,"pin_id":"x","event_id":"f"`} {
			p.pin("ab", fields, 200)
			p.do("DELETE", "/cache/pins/"+id+"?event_id=release", "", 200)
			if got := p.pin("ab", fields, 409); got.Code != "pin_released" {
				p.t.Errorf("%s after its release: got %+v, want pin_released", fields, got)
			}
			p.wantObjects()

			p.pin("ab", fmt.Sprintf(`,"pin_id":%q`, id), 200) // a pin_id can be reused
			p.do("DELETE", "/cache/pins/"+id+"?event_id=release", "", 200)
			p.wantObjects(id)
			p.do("DELETE", "/cache/pins/"+id, "", 200)
		}

		p.pin("ab", "", 200)
		p.pin("ab", "", 200)
		p.unpin("ab", `,"event_id":"once"`, 200)
		p.unpin("ab", `,"event_id":"once"`, 200)
		p.wantObjects("counted")
	})
}

func TestPins_RepeatExtendsAndNeverShortens(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, _ *replicas) {
		for _, id := range []string{"", `,"pin_id":"x"`, `,"event_id":"e"`, `,"pin_id":"y","event_id":"f"`} {
			first := p.pin("ab", id+`,"ttl_seconds":600`, 200)
			if got := p.pin("ab", id+`,"ttl_seconds":60`, 200); got.Expires != first.Expires || got.ID != first.ID {
				p.t.Errorf("shorter TTL: got %+v, want %+v", got, first)
			}
			time.Sleep(10 * time.Second)
			if got := p.pin("ab", id+`,"ttl_seconds":600`, 200); got.Expires < first.Expires+10 {
				p.t.Errorf("repeat after 10 s: got %+v, want a later expiry than %+v", got, first)
			}
			byID := fmt.Sprintf(`,"pin_id":%q`, first.ID)
			p.pin("ab", byID, 200)
			if got := p.pin("ab", byID+`,"ttl_seconds":1`, 200); got.Expires != 0 {
				p.t.Errorf("TTL for a permanent pin: got %+v, want no expiry", got)
			}
		}
	})
}

func TestPins_ReleaseByTokensFollowsTheDocumentedOrder(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, _ *replicas) {
		others := []string{"prefix", "lease", "lease"}
		p.pin("s", `,"pin_id":"prefix"`, 200)
		p.pin("sab", `,"ttl_seconds":600`, 200)
		p.pin("sa1", `,"ttl_seconds":600`, 200) // the same chunks, but another prompt
		p.pin("sab", "", 200)
		p.pin("sa", `,"pin_id":"old"`, 200)
		p.pin("sa", `,"pin_id":"new","ttl_seconds":600`, 200)
		p.pin("sa", "", 200)
		p.pin("sa", `,"ttl_seconds":60`, 200)
		p.pin("sa", `,"ttl_seconds":600`, 200)
		for _, left := range [][]string{
			{"counted", "old", "new", "counted"}, {"counted", "old", "new"}, {"counted", "old"}, {"counted"},
			{"counted"}, // This counted pin has lost its counts on the first two chunks.
		} {
			p.unpin("sa", "", 200)
			p.wantObjects(slices.Concat(others, left)...)
		}
		p.unpin("sa", "", 404)
		p.unpin("sa", `,"pin_id":"prefix"`, 409)
		p.unpin("s", `,"pin_id":"prefix"`, 200)
		p.wantObjects("lease", "lease", "counted")
	})
}

func TestPins_ForcedDeleteSparesOtherPrompts(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, c *replicas) {
		rules := []*mpRule{{"DELETE", regexp.MustCompile("^/cache/objects$"),
			[]mpReply{{Status: 200, Text: `{"deleted":2,"skipped":0,"ok":true}`}}}}
		defer startServers(p.t, c.net, map[string]mpNode{"a": {Port: 8080, Rules: rules}}).close()
		p.do("POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":8080}`, 200)
		p.pin("s", `,"pin_id":"prefix"`, 200)
		p.pin("sb", `,"ttl_seconds":600`, 200)
		p.pin("s", "", 200)
		for _, fields := range []string{"", `,"pin_id":"own"`, `,"ttl_seconds":600`} {
			p.pin("sa", fields, 200)
		}
		p.do("POST", "/cache/delete", pinBody("sa", `,"instance_id":"a","force":true`), 200)
		p.wantObjects("prefix", "lease")
		p.wantKeys(2)
	})
}

func TestPins_RejectInvalidIDsAndMisspelledTTLs(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, _ *replicas) {
		for _, name := range []string{"ttl", "ttl_ms", "ttlSeconds", "TTL", "expires_in", "lease_seconds", "pin_ttl"} {
			got := p.pin("a", fmt.Sprintf(`,%q:60`, name), 422)
			if !strings.Contains(string(got.Detail), "ttl_seconds") {
				p.t.Errorf("%s: got %s, want a hint to ttl_seconds", name, got.Detail)
			}
		}
		for _, id := range []string{"", "a/b", "a b", "ü", strings.Repeat("x", directory.MaxPinID+1)} {
			p.pin("a", fmt.Sprintf(`,"pin_id":%q`, id), 422)
		}
		p.do("DELETE", "/cache/pins/"+strings.Repeat("x", 2000), "", 404)
		p.wantObjects()
		p.pin("a", `,"ttl":null,"throttle":1,"pin_id":null`, 200) // other unknown fields are ignored, as in LMCache
		for _, id := range []string{"..", strings.Repeat("x", directory.MaxPinID)} {
			p.pin("a", fmt.Sprintf(`,"pin_id":%q`, id), 200)
			p.do("DELETE", "/cache/pins/"+id, "", 200)
		}
		p.wantObjects("counted")
	})
}

func TestPins_PromptLargerThanOneEntryIsPinnedAndReleased(t *testing.T) {
	withPins(t, registry.Level4, 1, func(p pinClient, _ *replicas) {
		prompt := strings.Repeat("a", 20_000)
		p.pin(prompt+"b", "", 200)
		p.wantKeys(20_001)
		p.unpin(prompt, "", 200)
		p.wantKeys(1)
	})
}

func TestPins_BeforeTheChunkSizeProtectAtTheBoundSize(t *testing.T) {
	withCluster(t, replicas{level: registry.Level4}, 1, func(t *testing.T, c *replicas) {
		p := pinClient{t, c.all[0]}
		prompt := strings.Repeat("a", 256)
		p.pin(prompt, `,"pin_id":"early"`, 200)
		p.do("PUT", "/config/chunk-size", `{"chunk_size":16}`, 200)
		p.pin(prompt, `,"pin_id":"late"`, 200)
		p.do("DELETE", "/cache/pins/late", "", 200)
		p.wantKeys(32)
	})
}

// A follower that has missed a chunk-size change and a release must not compute a pin from its old state.
func TestPins_AtALaggingReplicaUseTheCurrentState(t *testing.T) {
	withPins(t, registry.Level4, 3, func(p pinClient, c *replicas) {
		leader, followers := c.leaderAndFollowers()
		p.r = leader
		lagging := pinClient{p.t, followers[0]}
		lagging.pin("ab", `,"pin_id":"x"`, 200)
		c.net.Partition([]string{lagging.r.id}, otherNodeIDs(lagging.r.id))
		p.do("DELETE", "/cache/pins/x", "", 200)
		p.do("POST", "/admin/chunk-size", `{"chunk_size":1}`, 200)

		var requests sync.WaitGroup
		requests.Go(func() { lagging.pin("ab", `,"pin_id":"x"`, 200) })
		requests.Go(func() { lagging.pin("1", `,"pin_id":"short"`, 200) })
		time.Sleep(100 * time.Millisecond)
		c.net.HealAll()
		requests.Wait()
		lagging.wantKeys(5)
	})
}

func TestPins_ConcurrentClientsLeaveNothingBehind(t *testing.T) {
	withPins(t, registry.Level4, 3, func(p pinClient, c *replicas) {
		for _, named := range []bool{false, true} {
			var clients sync.WaitGroup
			for i := range 12 {
				clients.Go(func() {
					for round := range 3 {
						fields := ""
						if named {
							fields = fmt.Sprintf(`,"pin_id":"%d-%d"`, i, round)
						}
						pinClient{p.t, c.all[i%3]}.pin("ab", fields, 200)
						pinClient{p.t, c.all[(i+1)%3]}.unpin("ab", "", 200)
					}
				})
			}
			clients.Wait()
			p.wantObjects()
		}
	})
}

func TestPins_BelowLevel4UseLegacyEntriesAndSurviveTheUpgrade(t *testing.T) {
	withPins(t, registry.Level3, 1, func(p pinClient, c *replicas) {
		for _, got := range []pinReply{p.pin("a", `,"pin_id":"x"`, 503), p.do("DELETE", "/cache/pins/x", "", 503)} {
			if got.Code != "not_ready" {
				p.t.Errorf("pin ID at level 3: got %+v, want not_ready", got)
			}
		}
		p.pin("ab", `,"event_id":"e"`, 200)
		p.pin("ab", `,"event_id":"e"`, 200)
		p.pin("cd", "", 200)
		if got := p.pin("ef", `,"ttl_seconds":3600`, 200); got.ID != "" || got.Expires == 0 {
			p.t.Errorf("lease at level 3: got %+v, want an expiry without an ID", got)
		}
		p.unpin("cd", "", 200)
		if revision := p.r.dir.PinRevision(); revision != 0 {
			p.t.Errorf("got pin revision %d at level 3, want 0", revision)
		}

		c.level = registry.Level4
		c.restart()
		p.wantObjects("legacy")
		p.wantKeys(4)
		p.pin("ef", `,"ttl_seconds":3600`, 200) // a client refreshes its lease
		p.wantObjects("legacy", "lease")
		p.unpin("ef", "", 200)
		p.unpin("ab", "", 200)
		p.wantObjects()
	})
}
