package httpapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/internal/diagnose"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/registry"
)

// Node is the cluster as seen by this replica; *cluster.Node implements it.
type Node interface{ replica.Node }

// State is this replica's copy of the replicated state; *fsm.FSM implements it.
type State interface{ replica.State }

// Executor sends commands to workers; *executor.Executor implements it.
type Executor interface {
	Do(ctx context.Context, c executor.Command) (registry.Event, error)
	Health(ctx context.Context, instance string, deadline time.Duration) ([]executor.WorkerHealth, error)
	Stats() executor.Stats
}

// Ingest receives the workers' messages; *ingest.Server implements it.
type Ingest interface {
	Stats() ingest.Stats
}

// Options are a server's dependencies and limits. Node, State, Executor, Ingest, Reports and Finder are required.
type Options struct {
	// Options has the address (default "0.0.0.0:9000"), TLS, the limits and the logger. New sets the other fields.
	rest.Options

	Node     Node
	State    State
	Executor Executor
	Ingest   Ingest
	// Reports has what the engines say about themselves.
	Reports *reports.Collector
	// Finder hashes the prompts of lookups.
	Finder *promptkeys.Finder

	// EnginePortsClosed is true if the replica serves this API, but opens no ports for engines.
	EnginePortsClosed bool
	// RequirePlugin makes an engine whose plugin is missing or outdated a problem in the status.
	RequirePlugin bool

	// Forget removes a worker of an instance, or all of them if worker is nil, and returns
	// those that it has removed; ingest.Server.Forget. Without it, /admin/forget is refused.
	Forget func(ctx context.Context, instance string, worker *int64) ([]int64, error)

	// Pins asks an engine for its pins; executor.Executor.Pins. Without it, /pins is refused.
	Pins func(ctx context.Context, instance string, deadline time.Duration) ([]executor.Pin, error)

	// Access authenticates clients; nil disables authentication. Pace limits the rate of their write requests.
	Access *access.Authenticator
	Pace   *access.RateLimiter
	// Planes are all REST servers of this process; nil if this is the only one.
	Planes *replica.Planes
	// Query handles POST /query for routers. If it is nil, the route does not exist.
	Query *query.Endpoint
	// Metrics are those of parts that both planes share.
	Metrics []prometheus.Collector

	// WorkerDeadline is the executor's deadline for a worker's answer (40 s). It determines
	// the longest wait for a command's outcome.
	WorkerDeadline time.Duration

	// Environ is the environment that GET /env shows, in the form of os.Environ. This
	// package does not read the environment itself. Values that are not known to be
	// harmless are masked.
	Environ []string
	// Profiler handles GET /debug/pprof/, as net/http/pprof does. If it is nil, that path does not exist.
	Profiler http.Handler
	// Version is shown in /openapi.json and on the web page.
	Version string
	// Clock is the cluster time (cluster.Node.Clock). Default: the system's clock.
	Clock *clustertime.Clock
	// Now replaces Clock.Now in tests.
	Now func() time.Time
}

func (o Options) withDefaults() Options {
	o.Addr = cmp.Or(o.Addr, "0.0.0.0:9000")
	o.WorkerDeadline = cmp.Or(o.WorkerDeadline, executor.DefaultDeadline)
	o.Version = cmp.Or(o.Version, "unknown")
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	if o.Now == nil {
		o.Now = o.Clock.Now
	}
	return o
}

// base returns the options that every REST server has, with their defaults.
func (o Options) base() rest.Options {
	b := o.Options
	b.Name, b.Rival = "REST", "controller"
	b.Node = o.Node
	b.Explain = problemOf
	if o.State != nil {
		b.Applied = o.State.Applied
	}
	return b.WithDefaults()
}

// Validate reports all errors at once. New calls it after filling in the defaults.
func (o Options) Validate() error {
	var faults []error
	need := func(ok bool, format string, args ...any) {
		if !ok {
			faults = append(faults, fmt.Errorf(format, args...))
		}
	}
	need(o.Node != nil, "no Node")
	need(o.State != nil, "no State")
	need(o.Executor != nil, "no Executor")
	need(o.Ingest != nil, "no Ingest")
	need(o.Reports != nil, "no Reports")
	need(o.Finder != nil, "no Finder")
	need(o.WorkerDeadline > 0, "worker deadline %v: want more than 0", o.WorkerDeadline)
	if err := errors.Join(append(faults, o.base().Validate())...); err != nil {
		return fmt.Errorf("httpapi options: %w", err)
	}
	return nil
}

// Server is the REST server. New creates it, Open starts listening, Serve answers requests
// until its context ends, and Close stops it.
type Server struct {
	*replica.Server
	opts Options

	lookupSeconds, lookupChunks *histogram.Histogram
	lookupHits                  *replica.HitCounter

	misses diagnose.Misses
	// diagnosing is a semaphore for diagnoses.
	diagnosing chan struct{}
}

// New returns a server that does not listen yet.
func New(o Options) (*Server, error) {
	o = o.withDefaults()
	if err := o.Validate(); err != nil {
		return nil, err
	}
	base := replica.Options{REST: o.base(), Node: o.Node, State: o.State, Access: o.Access, Pace: o.Pace,
		Planes: o.Planes, Metrics: o.Metrics, Profiler: o.Profiler}
	s := &Server{Server: replica.New(base), opts: o, diagnosing: make(chan struct{}, maxDiagnoses)}
	s.misses.Finder, s.misses.Reports = o.Finder, o.Reports
	s.registerMetrics()
	s.Describe(replica.Engines, s.describe)
	s.AddLeaderCheck(s.cacheProblems)
	s.AddLeaderCheck(s.addressProblems)
	s.Handle(s.Routed(s.routeTable(), s.document()))
	return s, nil
}
