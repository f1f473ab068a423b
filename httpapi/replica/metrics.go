package replica

import (
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// metricsSample is the state of the replica at the time of one Prometheus scrape.
type metricsSample struct {
	rest           *rest.Server
	node           cluster.Status
	counters       cluster.Counters
	checks         statecheck.Totals
	leading        bool
	partitioned    bool
	fsm            fsm.Stats
	memory         memoryUsage
	restCertExpiry time.Time // when the REST certificate expires
}

// family is a metric family whose values come from a metricsSample.
type family = scrape.Family[*metricsSample]

// initMetrics creates the server's own Prometheus registry and registers the shared metrics. Nothing is registered
// globally.
func (s *Server) initMetrics() {
	s.Metrics = prometheus.NewRegistry()
	auto := promauto.With(s.Metrics)
	s.forwardMetrics = newForwardMetrics(auto)
	s.Metrics.MustRegister(collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), s.Counters,
		scrape.New(s.takeSample, httpMetrics(), raftMetrics(), vitalsMetrics(), consistencyMetrics()))
	s.Metrics.MustRegister(s.problemMetrics())
	s.Metrics.MustRegister(s.opts.Metrics...)
	// client_golang's process_start_time_seconds is missing where /proc/stat is hidden, as in
	// services that see only their own processes.
	auto.NewGauge(prometheus.GaugeOpts{Name: "kvctrl_start_time_seconds",
		Help: "Start time of the process, in Unix seconds."}).Set(float64(time.Now().UnixMilli()) / 1000)
	s.metricsHandler = promhttp.HandlerFor(s.Metrics,
		promhttp.HandlerOpts{DisableCompression: true, MaxRequestsInFlight: 8})
}

// takeSample reads the replica's current state for a Prometheus scrape.
func (s *Server) takeSample() *metricsSample {
	n := s.opts.Node
	return &metricsSample{
		rest:           s.Server,
		node:           n.Status(),
		counters:       n.Counters(),
		checks:         s.opts.Node.CheckTotals(),
		leading:        n.IsLeader(),
		partitioned:    s.partitioned(),
		fsm:            s.opts.State.Stats(),
		memory:         measureMemory(),
		restCertExpiry: s.CertificateEnd(),
	}
}

// forwardMetrics are the metrics of mutations that are forwarded to the leader, by route pattern.
type forwardMetrics struct {
	attempts *prometheus.CounterVec   // attempts by this replica, by outcome
	seconds  *prometheus.HistogramVec // latency of the attempts that got a final response
	received *prometheus.CounterVec   // requests from other replicas, by status
}

func newForwardMetrics(auto promauto.Factory) *forwardMetrics {
	return &forwardMetrics{
		attempts: auto.NewCounterVec(prometheus.CounterOpts{Name: "kvctrl_forward_requests_total",
			Help: "Number of attempts to forward a request to the leader, by route and outcome. Unless the outcome " +
				"is answered or cancelled, the request is retried if a retry is safe."},
			[]string{"route", "outcome"}),
		seconds: auto.NewHistogramVec(prometheus.HistogramOpts{Name: "kvctrl_forward_seconds",
			Help:    "Time from forwarding a request to the leader until its response, by route.",
			Buckets: []float64{.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60}},
			[]string{"route"}),
		received: auto.NewCounterVec(prometheus.CounterOpts{Name: "kvctrl_forwarded_requests_total",
			Help: "Requests that other replicas forwarded to this one, by route and status."},
			[]string{"route", "status"}),
	}
}

// forwardOutcomes are the values of the outcome label of a forwarding attempt.
var forwardOutcomes = []string{
	"answered",   // the leader sent a final response
	"not_leader", // the receiving replica was not the leader
	"unsent",     // the request certainly did not reach a handler
	"lost",       // the response was lost, or the leader lost leadership during the request
	"cancelled",  // the client disconnected
}

// initRoute creates a route's series, so that they are exported before the first request.
func (m *forwardMetrics) initRoute(route string) {
	for _, o := range forwardOutcomes {
		m.attempts.WithLabelValues(route, o)
	}
	m.seconds.WithLabelValues(route)
	m.received.WithLabelValues(route, "200")
}

// receivedObserver returns the observer that counts a route's requests from other replicas. The forwarding replica
// counts the same requests as client requests.
func (m *forwardMetrics) receivedObserver(route string) rest.RequestObserver {
	return func(_ string, status int, _ time.Duration) {
		m.received.WithLabelValues(route, strconv.Itoa(status)).Inc()
	}
}

// serveMetrics returns the metrics as Prometheus text, with the content type that LMCache's
// controller uses.
func (s *Server) serveMetrics(w http.ResponseWriter, r *http.Request) error {
	s.metricsHandler.ServeHTTP(plainTextWriter{w}, r)
	return nil
}

// plainTextWriter replaces the Content-Type of text responses with the exact value that LMCache sends.
type plainTextWriter struct{ http.ResponseWriter }

func (w plainTextWriter) Write(b []byte) (int, error) {
	if strings.HasPrefix(w.Header().Get("Content-Type"), "text/plain") {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	}
	return w.ResponseWriter.Write(b)
}

// httpMetrics returns the metrics of in-flight requests and connections. Finished requests are counted by
// rest.Counters.
func httpMetrics() []family {
	return []family{
		scrape.One("kvctrl_http_requests_under_way", "HTTP requests currently being handled.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.rest.Requests.Inside()) }),
		scrape.One("kvctrl_http_body_bytes", "Total size of the bodies of in-flight HTTP requests.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.rest.Bodies.Load()) }),
		scrape.One("kvctrl_http_body_max_bytes",
			"Maximum total size of the bodies of in-flight HTTP requests. Requests that exceed the limit are "+
				"rejected with status 503.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.rest.MaxBodies) }),
		scrape.One("kvctrl_http_connections", "Number of open HTTP client connections.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.rest.Conns.Open.Load()) }),
		scrape.One("kvctrl_http_connections_max",
			"Maximum number of open HTTP client connections. Further connections are closed immediately.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.rest.Conns.Max) }),
		scrape.One("kvctrl_http_connections_refused_total",
			"Number of HTTP client connections closed because the connection limit was reached.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.rest.Conns.Rejected.Load()) }),
	}
}

// roles are the values of the role label of kvctrl_raft_role.
var roles = []string{"leader", "follower", "candidate", "stopped"}

// raftMetrics returns the metrics of Raft, the peer port, the disk and the state machine.
func raftMetrics() []family {
	return []family{
		{Name: "kvctrl_raft_role", Help: "1 for the current Raft role of this replica, 0 for the other roles.",
			Kind: scrape.Gauge, Labels: []string{"role"},
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				for _, r := range roles {
					emit(scrape.Flag(s.node.Role == r), r)
				}
			}},
		scrape.One("kvctrl_raft_has_leader", "1 if this replica knows a leader.",
			scrape.Gauge, func(s *metricsSample) float64 { return scrape.Flag(s.node.Leader.NodeID != "") }),
		scrape.One("kvctrl_raft_leading", "1 if this replica is the leader and ready to accept writes.",
			scrape.Gauge, func(s *metricsSample) float64 { return scrape.Flag(s.leading) }),
		scrape.One("kvctrl_raft_term", "Latest Raft term known to this replica.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.node.Term) }),
		scrape.One("kvctrl_raft_commit_index", "Index of the latest Raft log entry known to be committed.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.node.CommitIndex) }),
		scrape.One("kvctrl_raft_applied_index", "Index of the latest Raft log entry applied to the state machine.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.node.AppliedIndex) }),
		scrape.One("kvctrl_raft_snapshot_index", "Raft log index of the newest snapshot.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.node.LastSnapshotIndex) }),
		scrape.One("kvctrl_raft_log_bytes", "Size of the Raft log on disk.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.node.LogBytes) }),
		scrape.One("kvctrl_raft_log_bytes_since_snapshot", "Bytes appended to the Raft log since the newest snapshot.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.counters.LogBytesSinceSnapshot) }),
		{Name: "kvctrl_disk_free_bytes",
			Help: "Free space on the disk that holds the data directory; absent until it has been measured.",
			Kind: scrape.Gauge,
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				if s.counters.FreeBytes > 0 {
					emit(float64(s.counters.FreeBytes))
				}
			}},
		scrape.One("kvctrl_disk_min_free_bytes", "Free disk space below which this replica stops.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.counters.MinFreeBytes) }),
		scrape.One("kvctrl_raft_replicas", "Number of replicas in the Raft configuration.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(len(s.node.Nodes)) }),
		scrape.One("kvctrl_raft_voters", "Number of voting replicas in the Raft configuration.",
			scrape.Gauge, func(s *metricsSample) (voters float64) {
				for _, r := range s.node.Nodes {
					voters += scrape.Flag(r.Voter)
				}
				return voters
			}),
		scrape.One("kvctrl_raft_foreign_replicas", "Replicas listed in --join that belong to another cluster.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(len(s.node.Foreign)) }),
		scrape.One("kvctrl_raft_partitioned",
			"1 if this replica cannot reach a leader although the other replicas appear to have one, otherwise 0.",
			scrape.Gauge, func(s *metricsSample) float64 {
				if s.partitioned {
					return 1
				}
				return 0
			}),
		scrape.One("kvctrl_raft_replicas_unreachable", "Replicas with which the leader has had no recent contact.",
			scrape.Gauge, func(s *metricsSample) float64 {
				n := 0
				for _, r := range s.node.Nodes {
					if r.Reachable != nil && !*r.Reachable {
						n++
					}
				}
				return float64(n)
			}),
		{Name: "kvctrl_raft_replica_reachable", Help: "1 if the replica was reachable recently, otherwise 0. " +
			"Followers get the values for other replicas from the leader.", Kind: scrape.Gauge,
			Labels: []string{"node"},
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				for _, r := range s.node.Nodes {
					if r.Reachable != nil {
						emit(scrape.Flag(*r.Reachable), r.NodeID)
					}
				}
			}},
		{Name: "kvctrl_raft_replica_lag_entries", Help: "Number of Raft log entries that a replica has not applied " +
			"one second after they were committed. Followers report the values that they receive from the leader.",
			Kind: scrape.Gauge, Labels: []string{"node"},
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				for _, r := range s.node.Nodes {
					if r.Lag != nil {
						emit(float64(*r.Lag), r.NodeID)
					}
				}
			}},
		{Name: "kvctrl_raft_proposals_total", Help: "Number of Raft log entries proposed on this replica, by outcome.",
			Kind: scrape.Counter, Labels: []string{"outcome"},
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				emit(float64(s.counters.Applied), "applied")
				emit(float64(s.counters.Rejected), "refused")
				emit(float64(s.counters.Unknown), "unknown")
			}},
		scrape.Spread("kvctrl_raft_commit_seconds",
			"Time from proposing a Raft log entry on this replica until the entry is applied.",
			func(s *metricsSample) histogram.Snapshot { return s.counters.CommitSeconds }),
		scrape.One("kvctrl_raft_proposals_in_flight", "Raft proposals in progress on this replica.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.counters.InFlight) }),
		{Name: "kvctrl_raft_forwarded_total",
			Help: "Number of attempts to forward a batch of worker events to another replica, by outcome.",
			Kind: scrape.Counter, Labels: []string{"outcome"},
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				emit(float64(s.counters.Forwarded.Applied), "applied")
				emit(float64(s.counters.Forwarded.Rejected), "refused")
				emit(float64(s.counters.Forwarded.Unknown), "unknown")
			}},
		scrape.One("kvctrl_peer_requests_total",
			"Number of requests received from other replicas on the Raft peer port.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.counters.PeerRequests) }),
		scrape.One("kvctrl_peer_requests_busy_total",
			"Number of connections from other replicas that were rejected because too many connections were open.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.counters.PeerBusy) }),
		scrape.One("kvctrl_peer_connections_refused_total", "Number of connections to the Raft peer port that were "+
			"rejected because of a wrong cluster ID, a wrong node ID, a missing handshake, or the connection limit.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.counters.PeerConnectionsRejected) }),
		scrape.One("kvctrl_peer_dials_refused_total",
			"Connections from this replica that another replica rejected. This replica logs the reason.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.counters.PeerDialsRejected) }),
		{Name: "kvctrl_certificate_end_seconds",
			Help: "Earliest expiry time of a port's TLS certificate and its CAs, in Unix time; 0 without TLS.",
			Kind: scrape.Gauge, Labels: []string{"port"},
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				emit(scrape.UnixSeconds(s.counters.PeerCertificateEnd), "peer")
				emit(scrape.UnixSeconds(s.restCertExpiry), "rest")
			}},
		scrape.One("kvctrl_raft_store_calls_total", "Number of calls to the Raft log store.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.counters.StoreCalls) }),
		scrape.One("kvctrl_raft_store_failures_total", "Number of failed calls to the Raft log store.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.counters.StoreFailures) }),
		scrape.One("kvctrl_raft_store_append_seconds_total",
			"Total time spent appending entries to the Raft log store.",
			scrape.Counter, func(s *metricsSample) float64 { return s.counters.StoreTime.Seconds() }),
		scrape.Spread("kvctrl_raft_snapshot_seconds", "Time to take a Raft snapshot.",
			func(s *metricsSample) histogram.Snapshot { return s.counters.SnapshotSeconds }),
		scrape.One("kvctrl_raft_snapshot_failures_total",
			"Snapshots that could not be written. The Raft log keeps growing until a snapshot succeeds.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.counters.SnapshotFailures) }),
		scrape.One("kvctrl_fsm_entries_total", "Number of Raft log entries applied by this process.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.fsm.Entries) }),
		scrape.One("kvctrl_fsm_operations_total", "Number of cache index updates applied by this process: chunks "+
			"that workers stored, evicted, or resent in a full sync.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.fsm.Operations) }),
		scrape.One("kvctrl_fsm_duplicate_batches_total",
			"Number of batches of worker events in the Raft log that were skipped as duplicates.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.fsm.Duplicates) }),
		scrape.One("kvctrl_fsm_restores_total", "Number of Raft snapshots restored by this process.",
			scrape.Counter, func(s *metricsSample) float64 { return float64(s.fsm.Restores) }),
		scrape.One("kvctrl_fsm_stopped",
			"1 if the state machine has stopped because it cannot apply a Raft log entry, otherwise 0.",
			scrape.Gauge, func(s *metricsSample) float64 { return scrape.Flag(s.fsm.Stopped) }),
	}
}
