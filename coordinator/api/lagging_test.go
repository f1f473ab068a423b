package api

import (
	"net/http/httptest"
	"regexp"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

func TestLaggingReplica_EveryReadWaitsForConsistency(t *testing.T) {
	const prompt = `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4]}`
	bodies := map[string]string{
		"POST /directory/lookup":       prompt,
		"POST /directory/match":        prompt,
		"POST /directory/diagnose":     prompt,
		"POST /directory/blend-lookup": prompt,
		"POST /cache/purge-preview":    `{"cache_salt":"t"}`,
	}
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		leader, followers := c.leaderAndFollowers()
		lagging := followers[0]
		doc := apidoc.Read(t, lagging.send(t, "GET", "/openapi.json", "").Body.Bytes())
		c.net.Cut(leader.id, lagging.id)
		time.Sleep(10 * time.Millisecond) // The replica's state gets older, in virtual time.
		doc.CheckReads(t, func(operation, query string) *httptest.ResponseRecorder {
			method, path := apidoc.Request(operation)
			return lagging.send(t, method, path+"?"+query, bodies[operation])
		})
		c.net.HealAll()
	})
}

// A follower that has missed an acknowledged write must not refuse a request that depends on it.
func TestLaggingReplica_CatchesUpBeforeItRefuses(t *testing.T) {
	type request struct{ method, target, body string }
	register := request{"POST", "/instances", `{"instance_id":"new","ip":"127.0.0.1","http_port":8080,"chunk_size":4}`}
	resize := request{"POST", "/admin/chunk-size", `{"chunk_size":8}`}
	for name, test := range map[string]struct{ missed, next request }{
		"pin with a prefetch": {register, request{"POST", "/cache/pins",
			`{"model_name":"m","world_size":1,"token_ids":[1,2,3,4],"prefetch_to":"new"}`}},
		"prefetch": {register, request{"POST", "/cache/prefetches",
			`{"instance_id":"new","model_name":"m","world_size":1,"token_ids":[1,2,3,4]}`}},
		"status of a prefetch": {register, request{"GET", "/cache/prefetches/new/r1", ""}},
		"heartbeat":            {register, request{"PUT", "/instances/new/heartbeat", ""}},
		"forget":               {register, request{"POST", "/admin/forget", `{"instance_id":"new"}`}},
		"chunk size":           {resize, request{"PUT", "/config/chunk-size", `{"chunk_size":8}`}},
		"registration": {resize, request{"POST", "/instances",
			`{"instance_id":"new","ip":"127.0.0.1","http_port":8080,"chunk_size":8}`}},
	} {
		t.Run(name, func(t *testing.T) {
			withReplicas(t, 3, func(t *testing.T, c *replicas) {
				pending := []*mpRule{{"GET", regexp.MustCompile("^/cache/prefetches/r1$"),
					[]mpReply{{Status: 200, Text: `{"status":"pending"}`}}}}
				m := startServers(t, c.net, map[string]mpNode{"new": {Port: 8080, Rules: pending}})
				defer m.close()
				leader, followers := c.leaderAndFollowers()
				lagging := followers[0]
				lagging.waitForIndex(t, leader.send(t, "POST", "/instances",
					`{"instance_id":"old","ip":"h","http_port":1,"chunk_size":4}`))

				c.net.Cut(leader.id, lagging.id)
				want(t, leader.send(t, test.missed.method, test.missed.target, test.missed.body), 200, "")
				if lagging.state.Applied() == leader.state.Applied() {
					t.Fatal("setup: the replica has applied the write, want it to lag")
				}
				time.AfterFunc(100*time.Millisecond, c.net.HealAll)
				want(t, lagging.send(t, test.next.method, test.next.target, test.next.body), 200, "")
			})
		})
	}
}
