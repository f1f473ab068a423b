package engines

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/scrape"
)

// Counts are what has happened since the start.
type Counts struct {
	Stored, Removed, Cleared uint64 // events
	Senseless                uint64 // events that could not be read
	Unplaced                 uint64 // events and blocks whose beginning of the prompt is unknown
	Partial                  uint64 // events of layers that keep a part of each prompt: they say nothing of the rest
	Gaps                     uint64 // times that events were lost
	Restarts                 uint64 // times that a process had ended, or was away for too long
	Forgotten                uint64 // blocks that were forgotten for want of memory
	Texts                    uint64 // chunks whose tokens were told
}

// Stats are figures of this moment.
type Stats struct {
	Counts
	Processes, Connected int
	Blocks, Copies       int
	Bytes                int64 // that these take, about
}

// Stats returns the present figures.
func (e *Engines) Stats() Stats {
	x := e.index
	x.mu.RLock()
	defer x.mu.RUnlock()
	s := Stats{Counts: x.counts, Blocks: len(x.blocks), Copies: x.copies, Bytes: x.bytes()}
	for _, p := range e.pods {
		for _, stream := range p.streams {
			s.Processes++
			if stream.connected {
				s.Connected++
			}
		}
	}
	return s
}

// Metrics returns the metrics of what engines tell.
func (e *Engines) Metrics() prometheus.Collector {
	one := scrape.One[Stats]
	return scrape.New(e.Stats, []scrape.Family[Stats]{
		{Name: "kvctrl_engine_events_sources",
			Help: "Engine processes whose KV events this replica subscribes to (--vllm-events), by connection state.",
			Kind: scrape.Gauge, Labels: []string{"connected"},
			Values: func(s Stats, emit func(float64, ...string)) {
				emit(float64(s.Connected), "yes")
				emit(float64(s.Processes-s.Connected), "no")
			}},
		{Name: "kvctrl_engine_events_total", Help: "Number of KV events received from vLLM engines, by kind. Three " +
			"kinds are ignored: unreadable, partial (from layers that cache only part of a prompt) and unplaced (the " +
			"block's prefix is unknown).",
			Kind: scrape.Counter, Labels: []string{"kind"},
			Values: func(s Stats, emit func(float64, ...string)) {
				emit(float64(s.Stored), "stored")
				emit(float64(s.Removed), "removed")
				emit(float64(s.Cleared), "cleared")
				emit(float64(s.Senseless), "unreadable")
				emit(float64(s.Unplaced), "unplaced")
				emit(float64(s.Partial), "partial")
			}},
		one("kvctrl_engine_events_gaps_total",
			"Gaps in the KV event streams of engines. After a gap, the engine's GPU blocks are indexed again when "+
				"the engine reuses them.",
			scrape.Counter, func(s Stats) float64 { return float64(s.Gaps) }),
		one("kvctrl_engine_events_restarts_total",
			"Times that an engine's blocks were dropped from the index because the engine restarted or was "+
				"disconnected for a minute.", scrape.Counter,
			func(s Stats) float64 { return float64(s.Restarts) }),
		one("kvctrl_engine_events_blocks",
			"Number of distinct KV cache blocks indexed from the KV events of vLLM engines.",
			scrape.Gauge, func(s Stats) float64 { return float64(s.Blocks) }),
		one("kvctrl_engine_events_copies",
			"Number of copies of indexed KV cache blocks, across all vLLM engines and cache tiers.",
			scrape.Gauge, func(s Stats) float64 { return float64(s.Copies) }),
		one("kvctrl_engine_events_bytes", "Estimated memory used by the index of the vLLM engines' KV cache blocks.",
			scrape.Gauge, func(s Stats) float64 { return float64(s.Bytes) }),
		one("kvctrl_engine_events_forgotten_total",
			"Number of vLLM KV cache blocks dropped from the index because the index reached its memory limit.",
			scrape.Counter,
			func(s Stats) float64 { return float64(s.Forgotten) }),
		one("kvctrl_engine_events_texts_total",
			"Number of cache chunks whose token IDs were obtained from the KV events of vLLM engines.",
			scrape.Counter, func(s Stats) float64 { return float64(s.Texts) }),
	})
}
