package api

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/internal/routers"
)

func TestHitRate_CountsHitsAndMissesOfEveryLookupRoute(t *testing.T) {
	withQuery := func(o *Options) {
		f, err := feed.New(feed.Options{Directory: o.Directory})
		if err != nil {
			t.Fatal(err)
		}
		o.Query = query.New([]routers.Finder{f}, nil)
	}
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		prompt := sequence(14)
		for i, cachedTokens := range []int{4, 8} {
			id := fmt.Sprint("i", i)
			want(t, r.send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"10.0.0.%d","http_port":8080,"chunk_size":4}`, id, i)), 200, "")
			holder := chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
			c.store(holder, 1, prompt[:cachedTokens], singleRank)
		}
		for _, route := range []string{"/query", "/directory/match", "/directory/lookup"} {
			body := `{"token_ids":` + tokensJSON(prompt) + `,"model_name":`
			want(t, r.send(t, "POST", route, body+`"m"}`), 200, "")
			r.send(t, "POST", route, body+`"uncached"}`) // a miss, which /query reports as 404
			want(t, r.send(t, "POST", route, body+`7}`), 422, "")

			metrics := r.send(t, "GET", "/metrics", "").Body.String()
			for _, series := range []string{
				`kvctrl_http_lookup_tokens_total{route="` + route + `"} 28`,
				`kvctrl_http_lookup_found_tokens_total{route="` + route + `"} 8`,
			} {
				if !strings.Contains(metrics, series+"\n") {
					t.Errorf("got no series %s in /metrics, want it after one hit and one miss", series)
				}
			}
		}
	}, withQuery)
}
