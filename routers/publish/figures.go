package publish

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// figures count what was sent.
type figures struct {
	seq              atomic.Uint64 // the highest number of a batch so far: microseconds since 1970, or a little more
	waiting, dialled atomic.Int64  // routers that are connected, by who has dialled
	events, bytes    atomic.Uint64
	restated         atomic.Uint64
	cut, missed      atomic.Uint64
}

func (f *figures) routers(pod *podmap.Pod, n int64) {
	if pod == nil {
		f.waiting.Add(n)
	} else {
		f.dialled.Add(n)
	}
}

// begin returns what the numbers of a new session are above.
func (f *figures) begin() uint64 {
	f.raise(uint64(time.Now().UnixMicro()))
	return f.seq.Load()
}

// raise makes sure that later sessions begin with higher numbers.
func (f *figures) raise(seq uint64) {
	for last := f.seq.Load(); last < seq && !f.seq.CompareAndSwap(last, seq); last = f.seq.Load() {
	}
}

// Status is what operators see of this replica.
type Status struct {
	Connected int64  `json:"routers_connected"` // of --kv-events-connect
	Wanted    int    `json:"routers_wanted"`
	Dialled   int64  `json:"routers_dialled"` // at ports of pods
	Pods      int    `json:"pods"`
	Chunks    int    `json:"chunks"`
	Told      int    `json:"copies_told"`
	Broken    int    `json:"copies_without_beginning"`
	Alone     int    `json:"copies_without_pods"`
	Odd       int    `json:"chunks_of_other_size"`
	Events    uint64 `json:"events"`
	Bytes     uint64 `json:"bytes"`
	Restated  uint64 `json:"restated"`
	Cut       uint64 `json:"routers_cut"`
	Missed    uint64 `json:"removals_missed"`
}

// Status returns what is now.
func (p *Publisher) Status() Status {
	f := &p.figures
	s := Status{Connected: f.waiting.Load(), Wanted: len(p.opts.Connect), Dialled: f.dialled.Load(),
		Events: f.events.Load(), Bytes: f.bytes.Load(), Restated: f.restated.Load(),
		Cut: f.cut.Load(), Missed: f.missed.Load()}
	p.mu.Lock()
	defer p.mu.Unlock()
	c := p.tree.Counts()
	s.Pods, s.Chunks, s.Told, s.Broken, s.Alone, s.Odd = len(p.pods), c.Chunks, c.Told, c.Broken, c.Alone, c.Odd
	return s
}

// Metrics returns the metrics of KV events for routers.
func (p *Publisher) Metrics() prometheus.Collector {
	one := scrape.One[Status]
	return scrape.New(p.Status, []scrape.Family[Status]{
		{Name: "kvctrl_kv_events_routers", Help: "Routers that this replica publishes KV events to, by who opened " +
			"the connection: us (kvctrl, with --kv-events-connect, on the leader only) or them (the router, " +
			"on a pod's port).", Kind: scrape.Gauge,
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
		{Name: "kvctrl_kv_events_dropped_total", Help: "Data dropped for slow routers. connection: connections " +
			"closed because the router read nothing for a minute; removals: batches sent after pending removal " +
			"events were discarded.", Kind: scrape.Counter, Labels: []string{"what"},
			Values: func(s Status, emit func(float64, ...string)) {
				emit(float64(s.Cut), "connection")
				emit(float64(s.Missed), "removals")
			}},
		one("kvctrl_kv_events_chunks",
			"Chunks whose token IDs and position in a prompt are known, as required for publishing KV events.",
			scrape.Gauge, func(s Status) float64 { return float64(s.Chunks) }),
		one("kvctrl_kv_events_odd_chunks",
			"Chunks that cannot be published because their size is not a multiple of the routers' block size.",
			scrape.Gauge, func(s Status) float64 { return float64(s.Odd) }),
		{Name: "kvctrl_kv_events_copies", Help: "Chunk copies on servers, by publication state. told: published to " +
			"routers; no_beginning: an earlier chunk of the prefix is missing on the server, or is only in " +
			"unpublished tiers, or another server of a multi-node engine lacks the chunk; " +
			"no_pods: the server has no pods in the pod map.", Kind: scrape.Gauge,
			Labels: []string{"state"},
			Values: func(s Status, emit func(float64, ...string)) {
				emit(float64(s.Told), "told")
				emit(float64(s.Broken), "no_beginning")
				emit(float64(s.Alone), "no_pods")
			}},
	})
}
