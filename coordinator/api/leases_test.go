package api

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// TestPins_Leases: a pin with a time says when it ends, at any replica. Leases of a tenant have a share of its quota.
func TestPins_Leases(t *testing.T) {
	withCluster(t, replicas{level: registry.NewestLevel}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`), 200, "")
		c.store(chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1, sequence(8), 4, 1, 1)
		size := r.dir.Chunks().Usage()[0].Bytes / 2 // of a chunk
		pin := func(method, tokens, more string, status int) (ends float64, text string) {
			t.Helper()
			w := r.send(t, method, "/cache/pins",
				fmt.Sprintf(`{"model_name":"m","world_size":1,"token_ids":[%s]%s}`, tokens, more))
			var answer struct {
				Expires float64 `json:"expires_at"`
			}
			if err := json.Unmarshal(w.Body.Bytes(), &answer); err != nil || w.Code != status {
				t.Errorf("%s %s%s: %d %s, want %d", method, tokens, more, w.Code, w.Body, status)
			}
			return answer.Expires, w.Body.String()
		}
		listed := func() string {
			return r.send(t, "GET", "/cache/pins", "").Body.String()
		}
		const first, both = "1,2,3,4", "1,2,3,4,5,6,7,8"
		now := float64(time.Now().Unix())
		long, _ := pin("POST", first, `,"ttl_seconds":3600,"renew":true`, 200)
		if long < now+3600 || long > now+3660 {
			t.Errorf("ends at %f, now is %f", long, now)
		}
		if ends, _ := pin("POST", first, `,"ttl_seconds":60`, 200); ends != long {
			t.Errorf("leased for an hour and for a minute: until %f, want %f", ends, long)
		}
		if ends, _ := pin("POST", both, `,"ttl_seconds":60`, 200); ends >= long {
			t.Errorf("a prompt is protected until its first key is not: %f", ends)
		}
		pin("POST", first, "", 200)
		if all := listed(); strings.Count(all, `"expires_at":`) != 2 ||
			!strings.Contains(all, `"pin_count":1,"expires_at":`) {
			t.Error(all)
		}
		pin("DELETE", first, "", 200) // the lease goes first
		pin("DELETE", both, "", 200)
		pin("DELETE", first, "", 200)
		if all := listed(); !strings.Contains(all, `"total":0`) {
			t.Error(all)
		}
		want(t, r.send(t, "PUT", "/quota/_default", fmt.Sprintf(`{"limit_gb":%g}`, float64(3*size)/gib)), 200, "")
		pin("POST", first, `,"ttl_seconds":60`, 200)
		if text := r.send(t, "GET", "/quota", "").Body.String(); !strings.Contains(text, `"leased_gb":`) {
			t.Error(text)
		}
		if _, text := pin("POST", both, `,"ttl_seconds":60`, 409); !strings.Contains(text, `"code":"lease_share"`) {
			t.Error(text)
		}
		if all := listed(); !strings.Contains(all, `"total":1`) {
			t.Error(all)
		}
		for _, refused := range []string{`"ttl_seconds":-1`, `"renew":true`, `"ttl_seconds":"soon"`} {
			pin("POST", first, ","+refused, 422)
		}
		if _, text := pin("POST", first, `,"ttl_seconds":60,"prefetch_to":"b"`, 404); !strings.Contains(text, "'b'") {
			t.Error(text)
		}
	})
}

// TestPins_MustBePinned: LMCache calls unpinned what never was pinned. Whoever asks is told the truth.
func TestPins_MustBePinned(t *testing.T) {
	withCluster(t, replicas{level: registry.NewestLevel}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`), 200, "")
		const prompt, strictly = `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4]`, "?must_be_pinned=true"
		for _, step := range []struct {
			method, query, more string
			status              int
		}{
			{"DELETE", "", "", 200},
			{"DELETE", strictly, "", 404},
			{"POST", "", "", 200},
			{"DELETE", "?must_be_pinned=perhaps", "", 422},
			{"DELETE", strictly, `,"cache_salt":"another"`, 404},
			{"DELETE", strictly, "", 200},
			{"DELETE", strictly, "", 404},
			{"POST", "", `,"ttl_seconds":600`, 200},
			{"DELETE", strictly, "", 200},
		} {
			if w := r.send(t, step.method, "/cache/pins"+step.query, prompt+step.more+"}"); w.Code != step.status {
				t.Errorf("%v: %d %s", step, w.Code, w.Body)
			}
		}
	})
}

// TestPins_AbsurdSizes: whatever sizes servers report, a lease can be read again.
func TestPins_AbsurdSizes(t *testing.T) {
	withCluster(t, replicas{level: registry.NewestLevel}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`), 200, "")
		c.store(chunks.Holder{Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1, sequence(4), 4, 1, 1)
		_, all := r.dir.Chunks().List(chunks.Filter{}, 0, 1)
		for _, id := range []string{"b", "c", "d"} {
			want(t, r.send(t, "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":1,
				"event_type":"store","tier":"l2","backend":"fs","entries":[
				{"key":{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d},"size_bytes":4398046511104}]}]}`,
				id, all[0].Hash, all[0].Rank)), 200, applied)
		}
		want(t, r.send(t, "POST", "/cache/pins",
			`{"model_name":"m","world_size":1,"token_ids":[0,1,2,3],"ttl_seconds":600}`), 200, "")
		want(t, r.send(t, "POST", "/admin/snapshot", ""), 200, "")
		c.restart()
		if n, _ := r.dir.Pins("", "", 0, 0); n != 1 {
			t.Errorf("%d leases are left", n)
		}
	})
}

// TestPins_PrefetchTo: any replica has the leader tell a server to load what is pinned. If that fails, the answer says
// which half was done.
func TestPins_PrefetchTo(t *testing.T) {
	withCluster(t, replicas{level: registry.NewestLevel}, 3, func(t *testing.T, c *replicas) {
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
			if asked := m.take(); len(asked) != 1 || asked[0].Node != "works" || asked[0].Path != "/cache/prefetches" {
				t.Errorf("replica %d: %+v", i+1, asked)
			}
			w := r.send(t, "POST", "/cache/pins", prompt+`"broken"}`)
			text := w.Body.String()
			if w.Code != 502 || !strings.Contains(text, "is pinned, but not loaded: ") ||
				!strings.Contains(text, "no L2") {
				t.Errorf("replica %d: %d %s", i+1, w.Code, text)
			}
			m.take()
		}
	})
}

// TestPins_LeasesEnd: on all replicas that have a leader, no lease ends early, and none outlives its end by more than a
// second, also if the leader is lost just then.
func TestPins_LeasesEnd(t *testing.T) {
	withCluster(t, replicas{level: registry.NewestLevel}, 3, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`),
			200, "")
		ends, seen := map[string]time.Time{}, map[string]bool{} // by model; seen also by replica
		alone, until := "", time.Time{}
		for step := range 600 { // a minute
			if step%7 == 0 && step < 500 {
				model, r := fmt.Sprintf("m%d", step), c.all[step%3]
				w := r.send(t, "POST", "/cache/pins",
					fmt.Sprintf(`{"model_name":%q,"world_size":1,"token_ids":[1,2,3,4],"ttl_seconds":%d}`,
						model, 1+step%9))
				var answer struct {
					Expires float64 `json:"expires_at"`
				}
				if err := json.Unmarshal(w.Body.Bytes(), &answer); err != nil {
					t.Error(err)
				}
				if w.Code == 200 {
					ends[model] = time.Unix(int64(answer.Expires), 0)
				}
			}
			switch now := time.Now(); {
			case alone == "" && step%100 == 50:
				leader, _ := c.places()
				alone, until = leader.id, now.Add(5*time.Second)
				c.net.Partition([]string{alone}, others(alone))
			case alone != "" && now.After(until):
				c.net.HealAll()
				c.ready()
				alone = ""
			}
			time.Sleep(100 * time.Millisecond)
			for _, r := range c.all {
				if r.id == alone {
					continue
				}
				_, all := r.dir.Pins("", "", 0, 1000)
				kept := map[string]bool{}
				for _, p := range all {
					kept[p.Model], seen[r.id+p.Model] = true, true
				}
				for model, end := range ends {
					left := time.Until(end)
					if left > 0 && !kept[model] && seen[r.id+model] || left < -time.Second && kept[model] {
						t.Fatalf("step %d: the lease of %s ends in %v; replica %s has it: %v", step, model, left,
							r.id, kept[model])
					}
				}
			}
		}
		if len(ends) < 50 {
			t.Errorf("only %d leases", len(ends))
		}
	})
}

func others(id string) []string {
	return slices.DeleteFunc([]string{"n1", "n2", "n3"}, func(other string) bool { return other == id })
}
