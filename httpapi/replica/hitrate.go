package replica

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// HitCounter counts the prompt tokens that clients look up on one route, and how many of them were cached.
// The ratio of the two counts is the route's predicted hit rate. Handlers skip the lookups that hitrate.Counts rejects.
//
// Concurrency: safe for any number of goroutines.
type HitCounter struct {
	promptTokens atomic.Uint64
	foundTokens  atomic.Uint64
}

// Observe records one lookup. foundTokens is the length of the best match, or 0 for a miss.
func (c *HitCounter) Observe(promptTokens, foundTokens int) {
	c.promptTokens.Add(uint64(promptTokens))
	c.foundTokens.Add(uint64(min(foundTokens, promptTokens)))
}

// hitCounters maps a lookup route to its counter. The map does not change once the server handles requests.
type hitCounters map[string]*HitCounter

// HitCounter returns the counter of a lookup route, and adds the route to the hit rate in the server's metrics and
// history. Call it before the server handles requests.
func (s *Server) HitCounter(route string) *HitCounter {
	if s.hits[route] == nil {
		s.hits[route] = &HitCounter{}
	}
	return s.hits[route]
}

// totals returns the sums over all routes.
func (h hitCounters) totals() (promptTokens, foundTokens uint64) {
	for _, c := range h {
		foundTokens += c.foundTokens.Load() // read first, so that the sum never exceeds promptTokens
		promptTokens += c.promptTokens.Load()
	}
	return promptTokens, foundTokens
}

// collector exports the counters. Each port has its own series, as with the other kvctrl_http metrics.
func (h hitCounters) collector() prometheus.Collector {
	byRoute := func(name, help string, value func(*HitCounter) uint64) scrape.Family[hitCounters] {
		return scrape.Family[hitCounters]{Name: name, Help: help, Kind: scrape.Counter, Labels: []string{"route"},
			Values: func(counters hitCounters, emit func(float64, ...string)) {
				for route, c := range counters {
					emit(float64(value(c)), route)
				}
			}}
	}
	return scrape.New(func() hitCounters { return h }, []scrape.Family[hitCounters]{
		byRoute("kvctrl_http_lookup_found_tokens_total",
			"Prompt tokens that lookups on this port found in the cache (the best match of each lookup), by route. "+
				"Divide by kvctrl_http_lookup_tokens_total for the predicted hit rate.",
			func(c *HitCounter) uint64 { return c.foundTokens.Load() }),
		byRoute("kvctrl_http_lookup_tokens_total",
			"Prompt tokens that clients looked up on this port, by route. Excludes lookups by the CLI and the web UI.",
			func(c *HitCounter) uint64 { return c.promptTokens.Load() }),
	})
}
