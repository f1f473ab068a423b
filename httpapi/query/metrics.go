package query

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// tierLabels holds the values of the tier label, in the order of tokenCounters.matchedTokens.
var tierLabels = [...]string{"gpu", "cpu", "disk"}

// tokenCounters counts the queried and the matched tokens of an Endpoint. The HTTP servers record the number and the
// latency of the requests.
type tokenCounters struct {
	promptTokens  atomic.Uint64                  // total length of the queried prompts
	matchedTokens [len(tierLabels)]atomic.Uint64 // total length of the longest prefix of each query, by tier
}

// observe records one query and its results, both in c and in hits, the counter of the port that received the query.
func (c *tokenCounters) observe(hits *replica.HitCounter, promptTokens int, results []routers.PrefixMatch) {
	var gpu, cpu, disk int
	for i := range results {
		gpu = max(gpu, results[i].GPU)
		cpu = max(cpu, results[i].CPU)
		disk = max(disk, results[i].Disk)
	}
	c.promptTokens.Add(uint64(promptTokens))
	for i, longest := range [...]int{gpu, cpu, disk} {
		c.matchedTokens[i].Add(uint64(longest))
	}
	hits.Observe(promptTokens, disk) // disk includes the other tiers
}

// collector returns a Prometheus collector that exports the counters as the kvctrl_query_* metrics.
func (c *tokenCounters) collector() prometheus.Collector {
	return scrape.New(func() *tokenCounters { return c }, []scrape.Family[*tokenCounters]{
		scrape.One("kvctrl_query_tokens_total", "Prompt tokens in router queries (POST /query).",
			scrape.Counter, func(c *tokenCounters) float64 { return float64(c.promptTokens.Load()) }),
		{Name: "kvctrl_query_found_tokens_total", Kind: scrape.Counter, Labels: []string{"tier"},
			Help: "Prompt tokens cached on the best-matching pod, cumulative by tier. " +
				"Divide by kvctrl_query_tokens_total for the predicted hit rate.",
			Values: func(c *tokenCounters, emit func(float64, ...string)) {
				for i, tier := range tierLabels {
					emit(float64(c.matchedTokens[i].Load()), tier)
				}
			}},
	})
}
