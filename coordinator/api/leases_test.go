package api

import (
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// leaseRequest returns the body of a request to /cache/pins. fields has further JSON fields, or is empty.
func leaseRequest(model, tokenIDs, fields string) string {
	if fields != "" {
		fields = "," + fields
	}
	return fmt.Sprintf(`{"model_name":%q,"world_size":1,"token_ids":[%s]%s}`, model, tokenIDs, fields)
}

// leaseExpiry returns the expiry in a response of /cache/pins, in Unix seconds, or 0 if it has none.
func leaseExpiry(t *testing.T, w *httptest.ResponseRecorder) float64 {
	t.Helper()
	var response struct {
		Expires float64 `json:"expires_at"`
	}
	if err := json.Unmarshal(w.Body.Bytes(), &response); err != nil {
		t.Errorf("got %d %s, want JSON: %v", w.Code, w.Body, err)
	}
	return response.Expires
}

func TestPins_LeasesReportExpiryAndAreLimitedToShareOfQuota(t *testing.T) {
	withCluster(t, replicas{}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`), 200, "")
		c.store(chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(8), singleRank)
		size := r.dir.Chunks().Usage()[0].Bytes / 2 // bytes per chunk
		// pin sends POST /cache/pins with more JSON fields, and returns the expiry and the body of the response.
		pin := func(tokens, fields string, status int) (expiry float64, text string) {
			t.Helper()
			w := r.send(t, "POST", "/cache/pins", leaseRequest("m", tokens, fields))
			if w.Code != status {
				t.Errorf("pin of %s with %s: got %d %s, want %d", tokens, fields, w.Code, w.Body, status)
			}
			return leaseExpiry(t, w), w.Body.String()
		}
		unpin := func(tokens string) {
			t.Helper()
			w := r.send(t, "DELETE", "/cache/pins", leaseRequest("m", tokens, ""))
			if w.Code != 200 || !json.Valid(w.Body.Bytes()) {
				t.Errorf("unpin of %s: got %d %s, want 200 and JSON", tokens, w.Code, w.Body)
			}
		}
		listed := func() string {
			return r.send(t, "GET", "/cache/pins", "").Body.String()
		}
		const oneChunk, twoChunks = "1,2,3,4", "1,2,3,4,5,6,7,8"

		now := float64(time.Now().Unix())
		long, _ := pin(oneChunk, `"ttl_seconds":3600,"renew":true`, 200)
		if long < now+3600 || long > now+3660 {
			t.Errorf("got expiry %f, want about an hour after %f", long, now)
		}
		if expiry, _ := pin(oneChunk, `"ttl_seconds":60`, 200); expiry != long {
			t.Errorf("shorter TTL for the same prompt: got expiry %f, want %f", expiry, long)
		}
		if expiry, _ := pin(twoChunks, `"ttl_seconds":60`, 200); expiry >= long {
			t.Errorf("longer prompt: got expiry %f, want the expiry of its least protected key, before %f",
				expiry, long)
		}

		// A pin without a TTL is counted, and exists beside the lease.
		pin(oneChunk, "", 200)
		if all := listed(); strings.Count(all, `"expires_at":`) != 2 ||
			!strings.Contains(all, `"pin_count":1,"expires_at":`) {
			t.Errorf("got pins %s, want two keys with an expiry and a key with pin count 1", all)
		}
		unpin(oneChunk) // The lease is released before the counted pin.
		unpin(twoChunks)
		unpin(oneChunk)
		if all := listed(); !strings.Contains(all, `"total":0`) {
			t.Errorf("got pins %s, want none", all)
		}

		// With a quota of three chunks, the share for leases has room for one chunk, but not for two.
		want(t, r.send(t, "PUT", "/quota/_default", fmt.Sprintf(`{"limit_gb":%g}`, float64(3*size)/gib)), 200, "")
		pin(oneChunk, `"ttl_seconds":60`, 200)
		if text := r.send(t, "GET", "/quota", "").Body.String(); !strings.Contains(text, `"leased_gb":`) {
			t.Errorf("got quotas %s, want leased_gb", text)
		}
		if _, text := pin(twoChunks, `"ttl_seconds":60`, 409); !strings.Contains(text, `"code":"lease_share"`) {
			t.Errorf("got %s, want the code lease_share", text)
		}
		if all := listed(); !strings.Contains(all, `"total":1`) {
			t.Errorf("got pins %s, want 1 key", all)
		}

		for _, invalid := range []string{`"ttl_seconds":-1`, `"renew":true`, `"ttl_seconds":"soon"`} {
			pin(oneChunk, invalid, 422)
		}
		if _, text := pin(oneChunk, `"ttl_seconds":60,"prefetch_to":"b"`, 404); !strings.Contains(text, "'b'") {
			t.Errorf("got %s, want an error that names server b", text)
		}
	})
}

// By default, as in LMCache, unpinning a prompt that was never pinned succeeds.
func TestPins_MustBePinnedReturns404WithoutPin(t *testing.T) {
	withCluster(t, replicas{}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`), 200, "")
		const prompt, strict = `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4]`, "?must_be_pinned=true"
		for _, step := range []struct {
			method, query, fields string
			status                int
		}{
			{"DELETE", "", "", 200},
			{"DELETE", strict, "", 404},
			{"POST", "", "", 200},
			{"DELETE", "?must_be_pinned=perhaps", "", 422},
			{"DELETE", strict, `,"cache_salt":"another"`, 404},
			{"DELETE", strict, "", 200},
			{"DELETE", strict, "", 404},
			{"POST", "", `,"ttl_seconds":600`, 200},
			{"DELETE", strict, "", 200},
		} {
			if w := r.send(t, step.method, "/cache/pins"+step.query, prompt+step.fields+"}"); w.Code != step.status {
				t.Errorf("%+v: got %d %s, want %d", step, w.Code, w.Body, step.status)
			}
		}
	})
}

func TestPins_LeaseOnHugeChunksSurvivesSnapshot(t *testing.T) {
	withCluster(t, replicas{}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`), 200, "")
		c.store(chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(4), singleRank)
		_, all := r.dir.Chunks().List(chunks.Filter{}, 0, 1)
		for _, id := range []string{"b", "c", "d"} {
			want(t, r.send(t, "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":1,
				"event_type":"store","tier":"l2","backend":"fs","entries":[
				{"key":{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d},"size_bytes":4398046511104}]}]}`,
				id, all[0].Hash, all[0].Rank)), 200, oneApplied)
		}
		want(t, r.send(t, "POST", "/cache/pins",
			`{"model_name":"m","world_size":1,"token_ids":[0,1,2,3],"ttl_seconds":600}`), 200, "")
		want(t, r.send(t, "POST", "/admin/snapshot", ""), 200, "")
		c.restart()
		if n, _ := r.dir.Pins("", "", 0, 0); n != 1 {
			t.Errorf("got %d pinned keys after the restart, want 1", n)
		}
	})
}

// Any replica forwards the prefetch to the leader. If the prefetch fails, the response states that the prompt is pinned
// but not loaded.
func TestPins_PrefetchToLoadsPromptOrReportsPartialFailure(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		broken := []*mpRule{{"POST", regexp.MustCompile("^/cache/prefetches$"),
			[]mpReply{{Status: 500, Text: "no L2"}}}}
		m := startServers(t, c.net, map[string]mpNode{"works": {Port: 8080}, "broken": {Port: 8081, Rules: broken}})
		defer m.close()
		for i, id := range []string{"works", "broken"} {
			want(t, c.all[0].send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":%d,"chunk_size":4}`, id, 8080+i)), 200, "")
		}
		const prompt = `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4],"ttl_seconds":60,"prefetch_to":`
		for i, r := range c.all {
			want(t, r.send(t, "POST", "/cache/pins", prompt+`"works"}`), 200, "")
			if requests := m.takeRequests(); len(requests) != 1 || requests[0].Node != "works" ||
				requests[0].Path != "/cache/prefetches" {
				t.Errorf("replica %d: got requests %+v, want one prefetch at the working server", i+1, requests)
			}
			w := r.send(t, "POST", "/cache/pins", prompt+`"broken"}`)
			text := w.Body.String()
			if w.Code != 502 || !strings.Contains(text, "is pinned, but not loaded: ") ||
				!strings.Contains(text, "no L2") {
				t.Errorf("replica %d: got %d %s, want 502 that reports the pin and the server's error",
					i+1, w.Code, text)
			}
			m.takeRequests()
		}
	})
}

// The client of a pin cannot poll its prefetch, whose record would otherwise stay in the server's memory.
func TestPins_PrefetchToIsPolledOnce(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		const poll = "/cache/prefetches/r1"
		rules := []*mpRule{
			{"POST", regexp.MustCompile("^/cache/prefetches$"),
				[]mpReply{{Status: 202, Text: `{"request_id":"r1","chunks":1,"status":"submitted"}`}}},
			{"GET", regexp.MustCompile(poll), []mpReply{{Status: 200, Text: `{"status":"completed"}`}}},
		}
		m := startServers(t, c.net, map[string]mpNode{"a": {Port: 8080, Rules: rules}})
		defer m.close()
		const registration = `{"instance_id":"a","ip":"127.0.0.1","http_port":8080,"chunk_size":4}`
		want(t, c.all[0].send(t, "POST", "/instances", registration), 200, "")
		const pin = `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4],"ttl_seconds":60,"prefetch_to":"a"}`
		for i, r := range c.all {
			want(t, r.send(t, "POST", "/cache/pins", pin), 200, "")
			time.Sleep(5 * time.Second)
			polls := 0
			for _, request := range m.takeRequests() {
				if request.Path == poll {
					polls++
				}
			}
			if polls != 1 {
				t.Errorf("replica %d: got %d polls, want 1", i+1, polls)
			}
		}
		for i, r := range c.all {
			if pending, _ := r.api.prefetches.counts(time.Now()); len(pending) > 0 {
				t.Errorf("replica %d: got the pending prefetches %v, want none", i+1, pending)
			}
		}
	})
}

// On every replica that has a leader, no lease expires early or more than a second late.
func TestPins_LeasesExpireOnTimeDespiteLeaderLoss(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`),
			200, "")
		run := &leaseRun{t: t, c: c, expiry: map[string]time.Time{}, seen: map[replicaLease]bool{},
			ledSince: time.Now()}
		// The run takes a minute. It requests a lease every 0.7s during the first 50s, and isolates the leader
		// every 10s.
		const stepTime = 100 * time.Millisecond
		for step := range 600 {
			if step%7 == 0 && step < 500 {
				ttlSeconds := 1 + step%9
				run.requestLease(c.all[step%len(c.all)], fmt.Sprintf("m%d", step), ttlSeconds)
			}
			switch {
			case run.isolatedID == "" && step%100 == 50:
				run.isolateLeader()
			case run.isolatedID != "" && time.Now().After(run.isolatedUntil):
				run.heal(step)
			}
			time.Sleep(stepTime)
			run.checkLeases(step)
		}
		if len(run.expiry) < 50 {
			t.Errorf("got %d leases, want at least 50", len(run.expiry))
		}
	})
}

// leaseRun tracks the leases of a cluster whose leader is isolated from time to time. Each lease has its own model.
type leaseRun struct {
	t      *testing.T
	c      *replicas
	expiry map[string]time.Time  // by model
	seen   map[replicaLease]bool // the leases that a replica has had at some time

	isolatedID    string // empty if the network is whole
	isolatedUntil time.Time
	// ledSince is when the leader was first seen, or zero during an election. No lease can end without a leader.
	ledSince time.Time
}

type replicaLease struct{ replica, model string }

// requestLease records the lease if it is granted, which it may not be during a partition.
func (l *leaseRun) requestLease(r *testReplica, model string, ttlSeconds int) {
	w := r.send(l.t, "POST", "/cache/pins", leaseRequest(model, "1,2,3,4", fmt.Sprintf(`"ttl_seconds":%d`, ttlSeconds)))
	if expiry := leaseExpiry(l.t, w); w.Code == 200 {
		l.expiry[model] = time.Unix(int64(expiry), 0)
	}
}

func (l *leaseRun) isolateLeader() {
	l.isolatedUntil = time.Now().Add(5 * time.Second)
	leader, _ := l.c.leaderAndFollowers()
	l.isolatedID = leader.id
	l.ledSince = time.Time{}
	l.c.net.Partition([]string{l.isolatedID}, otherNodeIDs(l.isolatedID))
}

func (l *leaseRun) majorityHasLeader() bool {
	return slices.ContainsFunc(l.c.all, func(r *testReplica) bool { return r.id != l.isolatedID && r.node.IsLeader() })
}

func (l *leaseRun) heal(step int) {
	if !l.majorityHasLeader() {
		l.t.Fatalf("step %d: the majority has no leader after 5s", step)
	}
	l.c.net.HealAll()
	l.c.waitReady()
	l.isolatedID = ""
}

// checkLeases checks that no replica of the majority has ended a lease early, or keeps one that is overdue.
func (l *leaseRun) checkLeases(step int) {
	if l.ledSince.IsZero() && l.majorityHasLeader() {
		l.ledSince = time.Now()
	}
	ledForASecond := !l.ledSince.IsZero() && time.Since(l.ledSince) > time.Second
	for _, r := range l.c.all {
		if r.id == l.isolatedID {
			continue
		}
		_, pins := r.dir.Pins("", "", 0, 1000)
		pinned := map[string]bool{}
		for _, p := range pins {
			pinned[p.Model] = true
			l.seen[replicaLease{r.id, p.Model}] = true
		}
		for model, end := range l.expiry {
			left := time.Until(end)
			endedEarly := left > 0 && !pinned[model] && l.seen[replicaLease{r.id, model}]
			overdue := left < -time.Second && pinned[model] && ledForASecond
			if endedEarly || overdue {
				l.t.Fatalf("step %d: lease of %s expires in %v: replica %s: got pinned %t, want %t",
					step, model, left, r.id, pinned[model], !pinned[model])
			}
		}
	}
}

// otherNodeIDs returns the node IDs of a three-node cluster, without id.
func otherNodeIDs(id string) []string {
	return slices.DeleteFunc([]string{"n1", "n2", "n3"}, func(other string) bool { return other == id })
}
