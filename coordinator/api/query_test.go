package api

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// Until a silent server expires, every replica ranks it after live servers with an equal match, on both routes.
func TestQuery_RanksSuspectServersAfterLiveOnes(t *testing.T) {
	withQuery := func(o *Options) {
		f, err := feed.New(feed.Options{Directory: o.Directory})
		if err != nil {
			t.Fatal(err)
		}
		o.Query = query.New([]routers.Finder{f}, func() *podmap.Map { return nil })
	}
	timing := liveness.Options{Timeout: time.Minute, CheckInterval: time.Second}
	withCluster(t, replicas{timing: timing, change: []func(*Options){withQuery}}, 3,
		func(t *testing.T, c *replicas) {
			prompt := sequence(8)
			cachedTokens := map[string]int{"a-dead": 4, "b": 4, "c-better-but-dead": 8, "d": 4}
			for i, id := range slices.Sorted(maps.Keys(cachedTokens)) {
				w := c.all[0].send(t, "POST", "/instances",
					fmt.Sprintf(`{"instance_id":%q,"ip":"10.0.0.%d","http_port":8080,"chunk_size":4}`, id, i))
				c.store(l1Holder(id), 1, prompt[:cachedTokens[id]], singleRank)
				want(t, w, 200, "")
			}
			for range 4 {
				for _, id := range []string{"b", "d"} {
					want(t, c.all[1].send(t, "PUT", "/instances/"+id+"/heartbeat", ""), 200, "")
				}
				time.Sleep(5 * time.Second)
			}
			name := regexp.MustCompile(`"(a-dead|b|c-better-but-dead|d)"`)
			for _, r := range c.all {
				for path, order := range map[string]string{
					"/directory/match": `["c-better-but-dead" "b" "d" "a-dead"]`,
					"/query":           `["b" "d" "a-dead" "c-better-but-dead"]`,
				} {
					w := r.send(t, "POST", path, `{"token_ids":`+tokensJSON(prompt)+`,"model_name":"m"}`)
					if got := fmt.Sprint(name.FindAllString(w.Body.String(), -1)); got != order {
						t.Errorf("%s %s: got order %s, want %s; response: %s", r.id, path, got, order, w.Body)
					}
				}
			}
		})
}

func TestQuery_EveryReplicaReturnsPodsFromPodMap(t *testing.T) {
	pods := podmap.Map{}.WithServers(map[string]podmap.Server{
		"i0": {Models: map[string]string{"m": "org/model"},
			Pods: []podmap.Pod{{Address: "10.0.0.5:8000"}, {Address: "10.0.0.6:8000"}}},
	})
	withQuery := func(o *Options) {
		f, err := feed.New(feed.Options{Directory: o.Directory})
		if err != nil {
			t.Fatal(err)
		}
		o.Query = query.New([]routers.Finder{f}, func() *podmap.Map { return pods })
	}
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		for i := range 2 {
			want(t, c.all[i].send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":"i%d","ip":"10.0.0.%d","http_port":8080,"chunk_size":4}`, i, i)), 200, "")
		}
		prompt := sequence(14)
		c.store(l1Holder("i0"), 1, prompt[:4], singleRank)
		c.store(chunks.Holder{Instance: "i0", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 2, prompt, singleRank)
		c.store(l1Holder("i1"), 1, prompt[:8], singleRank)
		for _, r := range c.all {
			body := `{"token_ids":` + tokensJSON(prompt) + `,"model_name":`
			want(t, r.send(t, "POST", "/query", body+`"org/model"}`), 200,
				`{"scores":{},"frequencies":[],"instances":{`+
					`"10.0.0.5:8000":{"longest_matched":12,"gpu":0,"dp":{"0":0},"cpu":4,"disk":12},`+
					`"10.0.0.6:8000":{"longest_matched":12,"gpu":0,"dp":{"0":0},"cpu":4,"disk":12}}}`)
			want(t, r.send(t, "POST", "/query", body+`"m"}`), 200, `{"scores":{},"frequencies":[],`+
				`"instances":{"i1":{"longest_matched":8,"gpu":0,"dp":{"0":0},"cpu":8,"disk":8}}}`)
			want(t, r.send(t, "POST", "/query", body+`"other"}`), 404, "")
		}
	}, withQuery)
}
