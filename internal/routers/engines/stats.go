package engines

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// Counters holds the counters of an Engines. They start at 0 in New and only increase.
type Counters struct {
	// Stored, Removed and Cleared count the BlockStored, BlockRemoved and AllBlocksCleared events that were received.
	Stored, Removed, Cleared uint64
	// Senseless counts the events that were skipped because they could not be decoded.
	Senseless uint64
	// Unplaced counts the events that were ignored because the prefix or the tenant of their blocks is unknown. An
	// event without token IDs counts once per ignored block.
	Unplaced uint64
	// Partial counts the events that were ignored because their layer group caches only a part of each prompt, such as
	// a sliding window.
	Partial uint64
	// Gaps counts the event gaps that no replay could fill.
	Gaps uint64
	// Restarts counts the times that a rank's blocks were removed because its process had exited, or had been
	// unreachable for a minute.
	Restarts uint64
	// Forgotten counts the blocks that were evicted because the index had reached Options.Memory.
	Forgotten uint64
	// LearnedChunks counts the LMCache chunks whose token IDs were passed to the PrefixStore.
	LearnedChunks uint64
}

// Stats is a snapshot of the counters and gauges of an Engines.
type Stats struct {
	Counters
	// Processes is the number of event streams, one per data-parallel rank of each engine.
	Processes int
	// Connected is the number of event streams that are currently connected.
	Connected int
	// Blocks is the number of distinct blocks in the index.
	Blocks int
	// Copies is the number of block copies across all ranks, tiers and layer groups.
	Copies int
	// Bytes is the estimated memory of the blocks and copies.
	Bytes int64
}

// Stats returns the current statistics.
func (e *Engines) Stats() Stats {
	idx := e.index
	idx.mu.RLock()
	defer idx.mu.RUnlock()
	stats := Stats{Counters: idx.counts, Blocks: len(idx.blocks), Copies: idx.numCopies, Bytes: idx.estimatedBytes()}
	for _, p := range e.pods {
		for _, s := range p.streams {
			stats.Processes++
			if s.connected {
				stats.Connected++
			}
		}
	}
	return stats
}

// Metrics returns a Prometheus collector that exports Stats as the kvctrl_engine_events_* metrics.
func (e *Engines) Metrics() prometheus.Collector {
	unlabeled := scrape.One[Stats]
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
		unlabeled("kvctrl_engine_events_gaps_total",
			"Gaps in the KV event streams of engines. After a gap, the engine's GPU blocks are indexed again when "+
				"the engine reuses them.",
			scrape.Counter, func(s Stats) float64 { return float64(s.Gaps) }),
		unlabeled("kvctrl_engine_events_restarts_total",
			"Times that an engine's blocks were dropped from the index because the engine restarted or was "+
				"disconnected for a minute.", scrape.Counter,
			func(s Stats) float64 { return float64(s.Restarts) }),
		unlabeled("kvctrl_engine_events_blocks",
			"Number of distinct KV cache blocks indexed from the KV events of vLLM engines.",
			scrape.Gauge, func(s Stats) float64 { return float64(s.Blocks) }),
		unlabeled("kvctrl_engine_events_copies",
			"Number of copies of indexed KV cache blocks, across all vLLM engines and cache tiers.",
			scrape.Gauge, func(s Stats) float64 { return float64(s.Copies) }),
		unlabeled("kvctrl_engine_events_bytes",
			"Estimated memory used by the index of the vLLM engines' KV cache blocks.",
			scrape.Gauge, func(s Stats) float64 { return float64(s.Bytes) }),
		unlabeled("kvctrl_engine_events_forgotten_total",
			"Number of vLLM KV cache blocks dropped from the index because the index reached its memory limit.",
			scrape.Counter,
			func(s Stats) float64 { return float64(s.Forgotten) }),
		unlabeled("kvctrl_engine_events_texts_total",
			"Number of cache chunks whose token IDs were obtained from the KV events of vLLM engines.",
			scrape.Counter, func(s Stats) float64 { return float64(s.LearnedChunks) }),
	})
}
