package verify

import (
	"cmp"
	"context"
	"strconv"
	"strings"
)

// counters are vLLM's totals of the tokens that it has looked up in LMCache, and of those that it has found there.
type counters struct {
	queries, hits float64
	// ranks is the number of data-parallel ranks that the totals cover. It is 0 if the server has no such metrics.
	ranks int
	// peerReads is the plugin's total of successful reads from peers, or nil if the server has no such metric.
	peerReads *float64
}

// readCounters returns the zero value if the metrics cannot be read.
func (s *server) readCounters(ctx context.Context) (c counters) {
	metrics, err := s.send(ctx, "/metrics", nil)
	if err != nil {
		return counters{}
	}
	for line := range strings.Lines(string(metrics)) {
		name, _, _ := strings.Cut(line, "{")
		afterLabels := line[strings.LastIndexByte(line, '}')+1:]
		value, _ := strconv.ParseFloat(strings.TrimSpace(afterLabels), 64)
		switch name {
		case "vllm:external_prefix_cache_queries_total":
			c.queries += value
			c.ranks++
		case "vllm:external_prefix_cache_hits_total":
			c.hits += value
		case "vllm:kvctrl_peer_reads_total":
			c.peerReads = cmp.Or(c.peerReads, new(0.0))
			if strings.Contains(line, `result="hit"`) {
				*c.peerReads += value
			}
		}
	}
	return c
}

// bounds limit the number of a request's tokens that LMCache has served.
type bounds struct{ atLeast, atMost int }

// loadedBetween returns what two readings prove about a request of this many tokens that ran between them, and that
// vLLM's own cache could not serve. Other requests may have run too, so all hits or all misses may be this one's.
func loadedBetween(before, after counters, tokens int) bounds {
	queries := int(after.queries - before.queries)
	hits := int(after.hits - before.hits)
	hasMetrics := before.ranks > 0 && after.ranks > 0
	includesRequest := queries >= tokens && hits >= 0 && hits <= queries
	if !hasMetrics || !includesRequest {
		return bounds{atLeast: 0, atMost: tokens}
	}
	misses := queries - hits
	return bounds{atLeast: max(tokens-misses, 0), atMost: min(hits, tokens)}
}

// peerReadsBetween returns the number of successful reads from peers between two readings, and whether it is known.
func peerReadsBetween(before, after counters) (reads int, ok bool) {
	if before.peerReads == nil || after.peerReads == nil {
		return 0, false
	}
	return int(*after.peerReads - *before.peerReads), true
}
