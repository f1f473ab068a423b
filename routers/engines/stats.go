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
			Help: "Processes of engines whose KV events are read (--vllm-events), by whether they are connected.",
			Kind: scrape.Gauge, Labels: []string{"connected"},
			Values: func(s Stats, emit func(float64, ...string)) {
				emit(float64(s.Connected), "yes")
				emit(float64(s.Processes-s.Connected), "no")
			}},
		{Name: "kvctrl_engine_events_total", Help: "KV events of engines, by kind. Those that are unreadable, of " +
			"layers that keep a part of each prompt (partial), or of a prompt whose beginning is unknown (unplaced) " +
			"changed nothing.", Kind: scrape.Counter, Labels: []string{"kind"},
			Values: func(s Stats, emit func(float64, ...string)) {
				emit(float64(s.Stored), "stored")
				emit(float64(s.Removed), "removed")
				emit(float64(s.Cleared), "cleared")
				emit(float64(s.Senseless), "unreadable")
				emit(float64(s.Unplaced), "unplaced")
				emit(float64(s.Partial), "partial")
			}},
		one("kvctrl_engine_events_gaps_total",
			"Times that KV events were lost. What the engine then had on its GPU counts again when the engine uses it.",
			scrape.Counter, func(s Stats) float64 { return float64(s.Gaps) }),
		one("kvctrl_engine_events_restarts_total",
			"Times that an engine was forgotten because it had restarted, or was away for a minute.", scrape.Counter,
			func(s Stats) float64 { return float64(s.Restarts) }),
		one("kvctrl_engine_events_blocks", "Different blocks of prompts that engines have.", scrape.Gauge,
			func(s Stats) float64 { return float64(s.Blocks) }),
		one("kvctrl_engine_events_copies", "Copies of these blocks, in all engines and tiers.", scrape.Gauge,
			func(s Stats) float64 { return float64(s.Copies) }),
		one("kvctrl_engine_events_bytes", "Memory for these blocks and copies, about.", scrape.Gauge,
			func(s Stats) float64 { return float64(s.Bytes) }),
		one("kvctrl_engine_events_forgotten_total",
			"Blocks that were forgotten because there was no memory left for them.", scrape.Counter,
			func(s Stats) float64 { return float64(s.Forgotten) }),
		one("kvctrl_engine_events_texts_total", "Chunks whose tokens engines told.", scrape.Counter,
			func(s Stats) float64 { return float64(s.Texts) }),
	})
}
