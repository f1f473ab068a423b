package api

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

func TestPins_KeepTheTimeOfTheirFirstRequest(t *testing.T) {
	withCluster(t, replicas{formatLevel: registry.Level13}, 1, func(t *testing.T, c *replicas) {
		p := pinClient{t, c.all[0]}
		mustSend(t, p.r, "PUT", "/config/chunk-size", `{"chunk_size":2}`)
		p.pin(pinRequest{prompt: "a", id: "old"}, 200)
		c.formatLevel = 0
		c.restart()

		made := float64(time.Now().UnixMicro()) / 1e6
		p.pin(pinRequest{prompt: "a", id: "new"}, 200)
		time.Sleep(5 * time.Second)
		for _, prompt := range []string{"a", "ab"} { // a repetition, and the next turn
			p.pin(pinRequest{prompt: prompt, id: "old"}, 200)
			p.pin(pinRequest{prompt: prompt, id: "new"}, 200)
		}
		mustSend(t, p.r, "POST", "/admin/snapshot", "")
		c.restart()
		if got := p.do("GET", "/cache/pins/old", "", 200).Created; got != nil {
			t.Errorf("got the time %f for a pin of level 13, want none", *got)
		}
		if got := p.do("GET", "/cache/pins/new", "", 200); got.Created == nil || int(*got.Created-made) != 0 {
			t.Errorf("got %+v, want the time %f", got, made)
		}
	})
}

// For each two kinds of pin, in either order, the chunk is protected for as long as the longer one asks, and no longer.
func TestPins_NeverShortenEachOther(t *testing.T) {
	const short, long, forever = 2, 5, 0 // TTLs
	type kind struct {
		request          pinRequest
		byKeys, anyWorld bool
	}
	kinds := []kind{{byKeys: true}}
	for _, ttl := range []int{short, long, forever} {
		for _, request := range []pinRequest{
			{prompt: "a"}, {prompt: "a", id: "x"}, {prompt: "a", eventID: "x"},
			{prompt: "ab", id: "x", replace: true},
		} {
			kinds = append(kinds, kind{request: request.withTTL(ttl)},
				kind{request: request.withTTL(ttl), anyWorld: true})
		}
	}
	withCluster(t, replicas{}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		mustSend(t, r, "PUT", "/config/chunk-size", `{"chunk_size":2}`)
		hasher, err := r.api.prompts.For(2)
		if err != nil {
			t.Fatal(err)
		}
		key := chunks.Key{Hash: hasher.Hashes(nil, []uint32{'a', 'a'}), Model: "m", Rank: chunks.KVRank(1, 0)}
		ends := map[string]int{} // by tenant, of which each pair has its own
		for i, first := range kinds {
			for j, second := range kinds {
				tenant := fmt.Sprintf("%d-%d", i, j)
				for _, k := range []kind{first, second} {
					k.request.tenant = tenant
					body := k.request.body(t)
					if k.anyWorld {
						body = strings.Replace(body, `,"world_size":1`, "", 1)
					}
					if k.byKeys {
						body = fmt.Sprintf(`{"keys":[{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d,`+
							`"cache_salt":%q}]}`, key.Hash, key.Rank, tenant)
					}
					switch got := r.send(t, "POST", "/cache/pins", body); {
					case got.Code == 409: // The ID belongs to another prompt, so this request promises nothing.
					case got.Code != 200:
						t.Fatalf("%s: got %d %s", body, got.Code, got.Body)
					case k.request.ttl == forever:
						ends[tenant] = 1000
					default:
						ends[tenant] = max(ends[tenant], k.request.ttl)
					}
				}
			}
		}
		began := time.Now()
		for _, seconds := range []int{short + 2, long + 2} {
			time.Sleep(time.Until(began.Add(time.Duration(seconds) * time.Second)))
			for tenant, end := range ends {
				if key.Salt = tenant; (r.dir.Pinned(key) > 0) != (seconds < end) {
					t.Errorf("kinds %s: got the count %d after %d s, want protection for %d s", tenant,
						r.dir.Pinned(key), seconds, end)
				}
			}
		}
	})
}
