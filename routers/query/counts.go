package query

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/routers"
)

// counts are of an Endpoint. How many requests there are, and how long they take, is in the metrics of its servers.
type counts struct {
	tokens atomic.Uint64
	found  [3]atomic.Uint64 // gpu, cpu, disk
}

// observe records one query, in the counters by tier and in hits, the counter of the port that received the query.
func (c *counts) observe(hits *replica.HitCounter, tokens int, pods []routers.Reach) {
	var most [3]int
	for i := range pods {
		most = [3]int{max(most[0], pods[i].GPU), max(most[1], pods[i].CPU), max(most[2], pods[i].Disk)}
	}
	c.tokens.Add(uint64(tokens))
	for i, n := range most {
		c.found[i].Add(uint64(n))
	}
	hits.Observe(tokens, most[2]) // disk includes the other tiers
}

func (c *counts) metrics() prometheus.Collector {
	return scrape.New(func() *counts { return c }, []scrape.Family[*counts]{
		scrape.One("kvctrl_query_tokens_total", "Prompt tokens in router queries (POST /query).",
			scrape.Counter, func(c *counts) float64 { return float64(c.tokens.Load()) }),
		{Name: "kvctrl_query_found_tokens_total", Kind: scrape.Counter, Labels: []string{"tier"},
			Help: "Prompt tokens cached on the best-matching pod, cumulative by tier. " +
				"Divide by kvctrl_query_tokens_total for the hit rate.",
			Values: func(c *counts, emit func(float64, ...string)) {
				for i, tier := range [...]string{"gpu", "cpu", "disk"} {
					emit(float64(c.found[i].Load()), tier)
				}
			}},
	})
}
