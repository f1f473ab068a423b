package publish

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// stats holds the counters that all sessions share. Status describes them.
type stats struct {
	outbound, inbound atomic.Int64
	events, bytes     atomic.Uint64
	resyncs           atomic.Uint64
	sendTimeouts      atomic.Uint64
	missedRemovals    atomic.Uint64
	unreadableChunks  atomic.Uint64

	maxSeq atomic.Uint64 // the highest sequence number that any session has used
}

// initialSeq returns the sequence number after which a new session starts: the Unix time in microseconds, or
// maxSeq if that is higher. Sequence numbers thus increase when a router reconnects, even to another replica.
func (s *stats) initialSeq(now time.Time) uint64 {
	s.observeSeq(uint64(now.UnixMicro()))
	return s.maxSeq.Load()
}

// observeSeq raises maxSeq to at least seq.
func (s *stats) observeSeq(seq uint64) {
	for {
		current := s.maxSeq.Load()
		if current >= seq || s.maxSeq.CompareAndSwap(current, seq) {
			return
		}
	}
}

// Status holds the statistics of this replica's Publisher.
type Status struct {
	// Connected is the number of outbound connections.
	Connected int64 `json:"routers_connected"`
	// Wanted is the number of endpoints in Options.Connect.
	Wanted int `json:"routers_wanted"`
	// Dialled is the number of inbound connections.
	Dialled int64 `json:"routers_dialled"`
	// Pods is the number of pods in the pod map.
	Pods int `json:"pods"`
	// Chunks is the number of cached chunks whose token IDs and parent are known.
	Chunks int `json:"chunks"`
	// Told is the number of published copies.
	Told int `json:"copies_told"`
	// Broken is the number of copies that are not published because their server lacks a part of the prefix.
	Broken int `json:"copies_without_beginning"`
	// Alone is the number of copies on servers that have no pods.
	Alone int `json:"copies_without_pods"`
	// Odd is the number of chunks whose size is not a multiple of the routers' block size.
	Odd int `json:"chunks_of_other_size"`
	// Events and Bytes count what was sent to all routers.
	Events uint64 `json:"events"`
	Bytes  uint64 `json:"bytes"`
	// Restated counts full resyncs of one pod to one router.
	Restated uint64 `json:"restated"`
	// Cut counts the connections that were closed after a send timeout.
	Cut uint64 `json:"routers_cut"`
	// Missed counts the batches that were sent after removals had expired unsent.
	Missed uint64 `json:"removals_missed"`
	// Unreadable counts the chunks that were not sent because their token IDs could not be loaded.
	Unreadable uint64 `json:"chunks_unreadable"`
}

// Status returns the current statistics.
func (p *Publisher) Status() Status {
	p.mu.Lock()
	counts := p.tree.Stats()
	numPods := len(p.pods)
	p.mu.Unlock()
	s := &p.stats
	return Status{
		Connected: s.outbound.Load(), Wanted: len(p.opts.Connect), Dialled: s.inbound.Load(), Pods: numPods,
		Chunks: counts.Chunks, Told: counts.Told, Broken: counts.Broken, Alone: counts.Alone, Odd: counts.Odd,
		Events: s.events.Load(), Bytes: s.bytes.Load(), Restated: s.resyncs.Load(),
		Cut: s.sendTimeouts.Load(), Missed: s.missedRemovals.Load(), Unreadable: s.unreadableChunks.Load(),
	}
}

// Metrics returns the collector of the kvctrl_kv_events_* metrics.
func (p *Publisher) Metrics() prometheus.Collector {
	one := scrape.One[Status]
	return scrape.New(p.Status, []scrape.Family[Status]{
		{Name: "kvctrl_kv_events_routers", Help: "Number of routers that this replica publishes KV events to, by the " +
			"initiator of the connection. us: kvctrl connected to the router (--kv-events-connect, leader only). " +
			"them: the router connected to the KV event port that kvctrl serves for a pod.", Kind: scrape.Gauge,
			Labels: []string{"connected_by"},
			Values: func(s Status, emit func(float64, ...string)) {
				emit(float64(s.Connected), "us")
				emit(float64(s.Dialled), "them")
			}},
		one("kvctrl_kv_events_sent_total", "KV events sent to routers.", scrape.Counter,
			func(s Status) float64 { return float64(s.Events) }),
		one("kvctrl_kv_events_sent_bytes_total", "Bytes of KV events sent to routers.", scrape.Counter,
			func(s Status) float64 { return float64(s.Bytes) }),
		one("kvctrl_kv_events_restated_total", "Full resyncs of a pod's cache contents to a router. "+
			"A resync happens when the router subscribes, the pod is new, or its engine restarts.", scrape.Counter,
			func(s Status) float64 { return float64(s.Restated) }),
		{Name: "kvctrl_kv_events_dropped_total", Help: "Number of times that KV events were dropped because a router " +
			"was too slow. connection: the connection was closed because the router read nothing for a minute. " +
			"removals: pending removal events were discarded before a batch was sent.",
			Kind: scrape.Counter, Labels: []string{"what"},
			Values: func(s Status, emit func(float64, ...string)) {
				emit(float64(s.Cut), "connection")
				emit(float64(s.Missed), "removals")
			}},
		one("kvctrl_kv_events_unreadable_chunks_total", "Chunks that were not sent to a router because their token "+
			"IDs could not be read from the prefix store. The pod is resynchronized a minute or two later.",
			scrape.Counter, func(s Status) float64 { return float64(s.Unreadable) }),
		one("kvctrl_kv_events_chunks",
			"Number of cache chunks whose token IDs and position in a prompt are known. Only these chunks can be "+
				"published to routers as KV events.",
			scrape.Gauge, func(s Status) float64 { return float64(s.Chunks) }),
		one("kvctrl_kv_events_odd_chunks",
			"Number of cache chunks that cannot be published as KV events because their size is not a multiple of "+
				"the routers' block size.",
			scrape.Gauge, func(s Status) float64 { return float64(s.Odd) }),
		{Name: "kvctrl_kv_events_copies", Help: "Number of chunk copies on cache servers, by publication state. " +
			"told: published to routers as KV events. no_beginning: not published, because an earlier chunk of the " +
			"prefix is missing on the server or is only in unpublished tiers, or because another server of a " +
			"multi-node engine lacks the chunk. no_pods: not published, because the server has no pods in the pod " +
			"map (--kv-events-map).", Kind: scrape.Gauge,
			Labels: []string{"state"},
			Values: func(s Status, emit func(float64, ...string)) {
				emit(float64(s.Told), "told")
				emit(float64(s.Broken), "no_beginning")
				emit(float64(s.Alone), "no_pods")
			}},
	})
}
