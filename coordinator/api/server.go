package api

import (
	"runtime"
	"slices"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// Server is the HTTP server of the coordinator plane. New creates the server, Open starts listening, Serve handles
// requests until its context ends, and Close stops the server. For a graceful shutdown, call StopReady first.
type Server struct {
	*replica.Server
	opts Options
	// prompts hashes prompts into chunks and finds the MP servers that hold them.
	prompts *prompts.Finder
	// largeDecodeSlots is a semaphore that limits how many large POST /events bodies are decoded concurrently.
	largeDecodeSlots chan struct{}

	// Caches of expensive responses.
	footprintCache    footprintCache
	reviews           *reviewCache
	instanceListCache atomic.Pointer[cachedInstanceList]
	keyPages          keyPager

	// Statistics of this replica. They are not replicated, and are reset by a restart.
	unknownHeartbeats atomic.Uint64             // number of heartbeats from servers that are not registered
	lookupCounters    map[string]*lookupCounter // keyed by lookupTypePrefix and lookupTypeBlend
	hitCounters       hitCounters
	eventCommits      *histogram.Histogram // seconds from receiving cache events to their commit
	agents            agentReports
	arrivals          arrivalTracker
	prefetches        *prefetchTracker
}

// New validates the options and returns a server with all routes and metrics. The server does not listen until Open
// is called.
func New(o Options) (*Server, error) {
	o = o.withDefaults()
	if err := o.Validate(); err != nil {
		return nil, err
	}
	replicaOpts := replica.Options{
		REST:     o.restOptions(),
		Node:     o.Node,
		State:    o.State,
		Access:   o.Access,
		Pace:     o.Pace,
		Planes:   o.Planes,
		Metrics:  o.Metrics,
		Profiler: o.Profiler,
	}
	reviews := &reviewCache{opts: &o}
	if o.Commander != nil {
		replicaOpts.Event = o.operationResponder(reviews)
	}
	cores := min(runtime.NumCPU(), runtime.GOMAXPROCS(0))
	s := &Server{
		Server:           replica.New(replicaOpts),
		opts:             o,
		reviews:          reviews,
		prompts:          prompts.New(o.Directory, o.HashAlgorithm, int(o.ChunkSize)),
		lookupCounters:   newLookupCounters(),
		eventCommits:     histogram.New(commitBuckets...),
		largeDecodeSlots: make(chan struct{}, max(1, cores-1)), // One core stays free for heartbeats.
	}
	if hasher, err := tokens.New(o.HashAlgorithm, lmcache.DefaultChunkSize); err == nil { // The options were validated.
		o.Directory.Prefixes().SetHash(hasher.Next)
	}
	reviews.operation = s.Operation
	s.hitCounters = newHitCounters(s.Server)
	s.prefetches = newPrefetchTracker(promauto.With(s.Server.Metrics))

	var routes []replica.Route
	var metrics []metricFamily
	for _, f := range s.features() {
		routes = append(routes, f.routes...)
		metrics = append(metrics, f.metrics...)
	}
	s.Server.Metrics.MustRegister(scrape.New(s.takeSample, metrics))
	s.Describe(replica.Servers, s.describePlane)
	if s.opts.Commander != nil {
		s.AddLeaderCheck(s.opts.Commander.Problems)
	}
	if s.opts.Kafka != nil {
		s.AddLeaderCheck(func() []problem.Finding { return s.kafkaProblems(s.opts.Kafka.Health()) })
	}
	s.Handle(s.Routed(routes, s.openAPIDocument()))
	return s, nil
}

// feature is a group of related HTTP routes and Prometheus metrics, such as those of quotas. A feature that the
// options disable is the zero value.
type feature struct {
	routes  []replica.Route
	metrics []metricFamily
}

// features returns all routes and metrics of the server. The order matters, because the first route that matches a
// request handles it.
func (s *Server) features() []feature {
	return []feature{
		{
			routes:  s.processRoutes(),
			metrics: slices.Concat(loopMetrics(), snapshotMetrics(), []metricFamily{s.targetInfoMetric()}),
		},
		{routes: s.chunkSizeRoutes()},
		{routes: s.usageRoutes()},
		s.footprintFeature(),
		{routes: s.fleetRoutes()},
		// An instance ID may contain slashes, so DELETE /instances/{id}/drain must precede DELETE /instances/{id}.
		s.drainAndWarmFeature(),
		{routes: s.instanceRoutes(), metrics: membershipMetrics()},
		{routes: s.eventRoutes(), metrics: slices.Concat(ingestMetrics(), outboxMetrics())},
		{routes: s.directoryRoutes(), metrics: slices.Concat(indexMetrics(), s.lookupMetrics())},
		{routes: s.prefetchRoutes(), metrics: s.prefetchMetrics()},
		s.moveFeature(),
		s.purgeFeature(),
		s.quotaFeature(),
		s.storageFeature(),
		s.blendFeature(),
		s.routerFeature(),
		s.diagnoseFeature(),
		s.kafkaFeature(),
		s.repairFeature(),
		{routes: s.scanRoutes()},
		s.prefixStoreFeature(),
		limitFeature(),
		{metrics: s.hitRateMetrics()},
	}
}

// pageScript selects the web UI's views of this plane.
const pageScript = `const plane = "` + string(replica.Servers) + `";`

// processRoutes returns the routes that concern this replica and its cluster: the web UI, health checks, status,
// the list of operations, and cluster administration.
func (s *Server) processRoutes() []replica.Route {
	return slices.Concat([]replica.Route{
		s.PageRoute(replica.NewPage("MP servers", pageScript, s.opts.Version)),
		s.HistoryRoute(s.historyStats),
		{
			Method:   "GET",
			Path:     "/healthz",
			Handle:   s.handleHealthz,
			Summary:  "Liveness probe",
			Response: "Probe",
			Errors:   []int{503},
		},
		s.WithReadParams(replica.Route{
			Method:   "GET",
			Path:     "/status",
			Handle:   s.handleStatus,
			Response: "CoordinatorStatus",
			Errors:   []int{422, 503},
			Summary:  "Get the coordinator's status: problems, event ingestion, index gaps and background tasks",
		}),
	}, s.EventRoutes(), s.CommonRoutes())
}
