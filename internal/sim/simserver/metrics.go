package simserver

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
)

// lookupTokens counts the lookups of one model's engine. A simulated engine has no GPU cache.
type lookupTokens struct{ requests, prompt, requested, hitL1, hitL2 int }

// countLookup counts a lookup of promptTokens tokens that found hitChunks chunks, l1Chunks of them in L1. The caller
// holds Server.mu.
func (s *Server) countLookup(model string, promptTokens, hitChunks, l1Chunks int) {
	if s.lookups == nil {
		s.lookups = map[string]lookupTokens{}
	}
	size := s.opts.ChunkSize
	l1Chunks = min(l1Chunks, hitChunks)
	tokens := s.lookups[model]
	tokens.requests++
	tokens.prompt += promptTokens
	tokens.requested += promptTokens / size * size
	tokens.hitL1 += l1Chunks * size
	tokens.hitL2 += (hitChunks - l1Chunks) * size
	s.lookups[model] = tokens
}

var escapeLabel = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`)

// metrics handles GET /metrics with the counters that kvctrl reads. As in LMCache, a counter appears when it is first
// used.
func (s *Server) metrics(w http.ResponseWriter, _ *http.Request) {
	s.mu.Lock()
	s.cache.Advance(s.now())
	counters := s.cache.Counters()
	flows := s.cache.L1Flows()
	lookups := maps.Clone(s.lookups)
	s.mu.Unlock()

	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	fmt.Fprintf(w, "process_start_time_seconds %d\n", s.opts.Incarnation)
	fmt.Fprintln(w, "lmcache_mp_event_bus_queue_depth 0")
	fmt.Fprintln(w, "lmcache_mp_event_bus_dropped_events_total", counters.DroppedEvents)
	for _, salt := range slices.Sorted(maps.Keys(flows)) {
		labels := `l1_tag="_default"`
		if salt != "" {
			labels = `cache_salt="` + escapeLabel.Replace(salt) + `",` + labels
		}
		fmt.Fprintf(w, "lmcache_mp_l1_write_chunks_total{%s} %d\n", labels, flows[salt].Written)
		if removed := flows[salt].Removed; removed > 0 {
			fmt.Fprintf(w, "lmcache_mp_l1_evicted_chunks_total{%s} %d\n", labels, removed)
		}
	}
	if counters.Fetches > 0 {
		fmt.Fprintf(w, "lmcache_mp_l2_prefetch_load_submitted_objects_chunks_total %d\n", counters.Fetches)
	}
	for _, model := range slices.Sorted(maps.Keys(lookups)) {
		write := func(name string, tokens int) {
			fmt.Fprintf(w, "lmcache_mp_lookup_%s_tokens_total{cache_salt=\"%s\",model_name=\"%s\"} %d\n",
				name, escapeLabel.Replace(s.opts.Salt), escapeLabel.Replace(model), tokens)
		}
		t := lookups[model]
		fmt.Fprintf(w, "lmcache_mp_lookups_requests_total{cache_salt=\"%s\",model_name=\"%s\"} %d\n",
			escapeLabel.Replace(s.opts.Salt), escapeLabel.Replace(model), t.requests)
		write("requested", t.requested)
		write("hit", t.hitL1+t.hitL2)
		write("hit_l1", t.hitL1)
		write("hit_l2", t.hitL2)
		write("prompt", t.prompt)
		write("request_hit", t.hitL1+t.hitL2)
	}
}
