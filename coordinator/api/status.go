package api

import (
	"context"
	"net/http"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/kafka"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
	"github.com/kvctrl/kvctrl/registry"
)

func (s *Server) healthz(w http.ResponseWriter, r *http.Request) error {
	return s.WriteJSON(w, http.StatusOK, map[string]string{"status": "healthy"})
}

// ingested is LMCache's section about events.
type ingested struct {
	Applied   uint64            `json:"batches_applied"`
	Duplicate uint64            `json:"batches_duplicate"`
	Late      uint64            `json:"batches_late"` // of the duplicates, those that were never applied
	Stale     uint64            `json:"batches_stale"`
	Refused   uint64            `json:"batches_refused"` // a limit of the state is reached
	Missing   uint64            `json:"batches_missing"`
	Dropped   uint64            `json:"events_dropped"`
	Streams   map[string]stream `json:"streams"`
}

// loop is LMCache's description of a background loop.
type loop struct {
	Interval float64       `json:"interval_seconds"`
	LastOK   *rest.Seconds `json:"last_success_timestamp"`
	OK       uint64        `json:"passes_ok"`
	Failed   uint64        `json:"passes_failed"`
	Error    *string       `json:"last_error"`
	LastFail *rest.Seconds `json:"last_error_timestamp"`
	Since    *float64      `json:"seconds_since_last_success"`
}

type consumer struct {
	Batches  uint64  `json:"batches_delivered"`
	Seconds  float64 `json:"apply_seconds"`
	Failures int     `json:"consume_failures"`
	Fences   int     `json:"fence_failures"`
}

// consumers are LMCache's parts that apply batches. Here, one state does the work of all.
func (s *sample) consumers() map[string]consumer {
	one := consumer{Batches: s.counts.Applied}
	return map[string]consumer{"CacheUsageManager": one, "FleetEvictionController": one, "ServerConfigRegistry": one,
		"KeyDirectory": {Batches: one.Batches, Seconds: s.fsm.PlaneTime.Seconds()}}
}

// status is LMCache's page for people, with the same numbers as the metrics.
func (s *Server) status(w http.ResponseWriter, r *http.Request) error {
	now := s.sample()
	in := ingested{now.counts.Applied, now.counts.Duplicate + now.counts.Late, now.counts.Late, now.counts.Stale,
		now.counts.Refused, now.counts.Missing, now.counts.Dropped, map[string]stream{}}
	for _, st := range now.streams {
		in.Streams[st.Instance] = st
	}
	loops := mapped(now.loops, func(l *loopstats.Loop) loop { return describe(l, s.opts.Now()) })
	full := s.FullStatus(r.Context())
	return s.WriteJSON(w, http.StatusOK, struct {
		Source      source               `json:"event_source"`
		Ingest      ingested             `json:"ingest"`
		Consumers   map[string]consumer  `json:"consumers"`
		Registry    any                  `json:"registry"`
		Controllers map[string]bool      `json:"controllers"`
		Loops       map[string]loop      `json:"background_loops"`
		EventLoop   map[string]float64   `json:"event_loop"`
		Outbox      queued               `json:"outbox"`
		Healing     healing              `json:"healing"`
		Attention   []concern            `json:"attention"`
		Problems    []replica.Problem    `json:"problems"`
		Routing     replica.Routing      `json:"routing"`
		VLLMEngines []replica.VLLMEngine `json:"vllm_engines"`
		Raft        cluster.Status       `json:"raft"`
	}{
		Source: sourceOf(now.kafka),
		Ingest: in, Consumers: now.consumers(),
		Registry: struct {
			Registered int                `json:"servers_registered"`
			Silence    map[string]float64 `json:"seconds_since_heartbeat"`
			Changes    map[string]uint64  `json:"membership_changes"`
		}{len(now.Servers), mapped(now.silence, time.Duration.Seconds), now.changes()},
		Controllers: now.controllers, Loops: loops, EventLoop: map[string]float64{"blocked_seconds": 0},
		Outbox: queued{now.queue, now.queue.Waiting.Seconds()},
		Healing: healing{now.incomplete, now.healed.Listing.Changed >= 0, now.healed.Repairs, now.healed.Added,
			now.healed.Removed},
		Attention: append(s.attention(now), now.serverProblems()...), Problems: full.Problems,
		Routing: now.routing().Summary, VLLMEngines: append([]replica.VLLMEngine{}, now.routing().Engines...),
		Raft: full.Status,
	})
}

// queued describes the events that this replica keeps for the log.
type queued struct {
	outbox.Figures
	Waiting float64 `json:"waiting_seconds"`
}

func describe(l *loopstats.Loop, now time.Time) loop {
	s := l.Stats()
	out := loop{Interval: l.Interval.Seconds(), OK: s.OK, Failed: s.Failed, LastOK: at(s.LastOK.UnixMicro()),
		LastFail: at(s.LastFailed.UnixMicro())}
	if s.LastError != "" {
		out.Error = &s.LastError
	}
	if s.OK > 0 {
		out.Since = new(now.Sub(s.LastOK).Seconds())
	}
	return out
}

// at returns nil for the zero time, in microseconds.
func at[T int64 | registry.Micros](t T) *rest.Seconds {
	if t <= 0 {
		return nil
	}
	return new(rest.Seconds(t))
}

// sample is the state of the coordinator plane at one moment. Metrics and GET /status show the same.
type sample struct {
	directory.State
	stored    func() stored // which reads the whole table: not for what each command and each open page asks
	counts    directory.Counts
	streams   []stream
	silence   map[string]time.Duration
	strangers uint64
	queue     outbox.Figures
	kafka     *kafka.Figures // nil if events come over HTTP
	// incomplete is what is known to be wrong, and healed what was done about it.
	incomplete []Incomplete
	healed     directory.Healing
	leftOut    map[string]uint64 // keys with tags, by reason (directory.Directory.LeftOut)
	loops      map[string]*loopstats.Loop
	// controllers are LMCache's, and whether what they do is done here.
	controllers map[string]bool
	fsm         fsm.Stats
	node        cluster.Counters
	evicted     map[string]int64 // copies, by result
	fragments   directory.FragmentCounts
	prefixes    replica.PrefixStore
	// routing and serverFindings are computed at their first call.
	routing        func() replica.RoutingReport
	serverFindings func() []replica.Finding
}

// stored is how much there is.
type stored struct {
	keys       int64
	placements map[string]int64 // by tier
	bytes      map[string]int64 // by tier
	l1Keys     map[string]int64 // by server
}

func (s *Server) stored() stored {
	table := s.opts.Directory.Chunks()
	out := stored{keys: table.Keys(), l1Keys: map[string]int64{},
		placements: map[string]int64{"l1": 0, "l2": 0}, bytes: map[string]int64{"l1": 0, "l2": 0}}
	for _, st := range s.opts.Directory.Streams() {
		out.l1Keys[st.Instance] = 0
	}
	for _, u := range table.Usage() {
		out.placements[u.Tier.String()] += u.Keys
		out.bytes[u.Tier.String()] += u.Bytes
		if u.Tier == chunks.L1 && !u.Shared {
			out.l1Keys[u.Instance] += u.Keys
		}
	}
	return out
}

// silenceWait limits how long a scrape waits for the leader to say when it heard from servers.
const silenceWait = 250 * time.Millisecond

func (s *Server) sample() *sample {
	d := s.opts.Directory
	out := &sample{
		State: d.State(), stored: sync.OnceValue(s.stored), counts: d.Counts(),
		silence: map[string]time.Duration{}, strangers: s.strangers.Load(), queue: s.opts.Outbox.Figures(),
		loops: s.opts.Loops, fsm: s.opts.State.Stats(), node: s.opts.Node.Counters(),
		incomplete: incompletes(d), healed: d.Healing(), prefixes: s.prefixStoreStatus(),
		controllers: map[string]bool{"FleetEvictionController": s.opts.Loops["eviction"] != nil,
			"PrefetchManager": s.prefetching()},
		evicted: map[string]int64{"confirmed": 0, "failed": 0},
	}
	out.routing = sync.OnceValue(s.routingReport)
	out.serverFindings = sync.OnceValue(func() []replica.Finding { return s.checkServers(out) })
	older, crowded := d.LeftOut()
	out.leftOut = map[string]uint64{"older_replicas": older, "too_many_tags": crowded}
	if s.opts.Commander != nil {
		out.evicted["confirmed"], out.evicted["failed"] = s.opts.Commander.Evicted()
	}
	if s.opts.Kafka != nil {
		f := s.opts.Kafka.Figures()
		out.kafka = &f
	}
	if d.Blend {
		out.fragments = d.FragmentCounts(false)
	}
	for _, st := range d.Streams() {
		out.streams = append(out.streams, s.arrivals.of(d, st, s.opts.Now()))
	}
	ctx, cancel := context.WithTimeout(s.Life, silenceWait)
	defer cancel()
	heard, err := s.opts.Silence(ctx)
	for _, m := range out.Servers {
		silent, known := heard[m.Lease]
		if !known { // it came a moment ago
			silent = max(s.opts.Now().Sub(time.UnixMicro(int64(m.At))), 0)
		}
		if err == nil {
			out.silence[m.ID] = silent
		}
	}
	return out
}

// changes counts what has happened to members of the fleet.
func (s *sample) changes() map[string]uint64 {
	c := s.Changes
	return map[string]uint64{"registered": c.Registered, "re_registered": c.Again, "deregistered": c.Deregistered,
		"timed_out": c.Expired, "unknown_heartbeat": s.strangers}
}

// figures are those of the history.
func (s *Server) figures() replica.Figures {
	return replica.Figures{
		Events: s.opts.Directory.Counts().Applied, Commits: s.opts.Node.Counters().CommitSeconds,
		Lookups: s.Counts.Seconds("/query", "/directory/lookup", "/directory/match", "/directory/blend-lookup"),
	}
}
