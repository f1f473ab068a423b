package replica

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/quick"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/syncutil/inflight"
	"github.com/kvctrl/kvctrl/registry"
)

// Node is the cluster as seen by this replica; *cluster.Node implements it.
type Node interface {
	NodeID() string
	// Identity is how other replicas know this one. Fields are empty while they are
	// unknown.
	Identity() cluster.Identity
	// IsLeader, Leader and Status must return at once, even without a quorum.
	IsLeader() bool
	Leader() (cluster.Leader, bool)
	Status() cluster.Status
	Counters() cluster.Counters
	// Ready returns nil when the replica has a leader and has caught up.
	Ready() error
	// Read waits for the requested freshness. Without conditions, it does not wait.
	Read(ctx context.Context, r cluster.Read) (cluster.Freshness, error)
	Snapshot(ctx context.Context) error

	// LeaderTransport sends requests to the leader over the peer port. It gives up if a
	// leader is found anew before the answer has arrived. If the error is
	// cluster.ErrNoLeader, ErrIsLeader, ErrUnreachable or ErrStopped, nothing was sent.
	LeaderTransport() http.RoundTripper
	// Only the leader can do these; other replicas return cluster.ErrNotLeader.
	Join(ctx context.Context, r cluster.JoinRequest) (cluster.JoinResult, error)
	Leave(ctx context.Context, nodeID string, force bool) error
	Transfer(ctx context.Context, nodeID string) error
}

// State is this replica's copy of the replicated state; *fsm.FSM implements it.
type State interface {
	// Applied is an index that the state includes at least.
	Applied() uint64
	// Digest returns the state's digest, and the index at which it was computed.
	Digest() (index uint64, d registry.Digest)
	Stats() fsm.Stats
	// Registry may return a different one after a restore, so it must be called for every
	// use.
	Registry() *registry.Registry
}

// Options are a server's dependencies. REST must be valid, with its defaults filled in.
type Options struct {
	REST  rest.Options
	Node  Node
	State State
	// Busy returns how many mutations are still in progress although no client waits for
	// them; nil for none.
	Busy func() int
	// Event returns the answer about one command: row, with what else the plane knows of it. nil for row alone.
	Event func(ctx context.Context, e *registry.Event, row Event) any
	// Access knows the tokens of clients. Without it, they need none.
	Access *access.Keeper
	// Pace limits the changes that one client asks for; nil for no limit.
	Pace *access.Pace
	// Planes are all servers of this process; nil if this is the only one.
	Planes *Planes
	// Metrics are those of parts that belong to no plane.
	Metrics []prometheus.Collector
	// Profiler handles GET /debug/pprof/, as net/http/pprof does. If it is nil, that path does not exist.
	Profiler http.Handler
}

// Server is a REST server that belongs to a replica.
type Server struct {
	*rest.Server
	opts       Options
	plane      Plane         // set by Describe
	Routes     []Route       // set by Routed
	document   func() []byte // returns /openapi.json, which is generated at the first request
	page       *Page         // at /; nil for none
	history    activityHistory
	hits       hitCounters
	tokenizing sync.Mutex
	// Metrics has the metrics of this package. Planes register theirs there.
	Metrics  *prometheus.Registry
	scrape   http.Handler
	forwards *forwardCounts

	acts     inflight.Gate // running mutations on this replica
	stopping atomic.Bool   // StopReady was called
}

// New returns a server without routes.
func New(o Options) *Server {
	if o.Pace == nil {
		o.Pace = &access.Pace{}
	}
	if o.Planes == nil {
		o.Planes = &Planes{}
	}
	s := &Server{Server: rest.New(o.REST), opts: o, hits: hitCounters{}}
	s.keepMetrics()
	s.Metrics.MustRegister(s.hits.collector())
	return s
}

// Open starts listening. Connections wait until Serve is called.
func (s *Server) Open() error {
	return s.Listen(func(l net.Listener) rest.EarlyListener {
		var routes []quick.Route
		for _, rt := range s.Routes {
			if rt.Quick != nil {
				role := need(rt)
				routes = append(routes,
					quick.Route{Path: rt.Path, Answer: rt.Quick, May: func(authorization, key string) bool {
						if s.partitioned() {
							return false // net/http responds, and closes the connection
						}
						if s.opts.Access == nil {
							return true
						}
						who, ok := s.opts.Access.Shown(authorization, key)
						return ok && who.Role >= role
					}})
			}
		}
		return quick.New(l, s.Server, routes)
	})
}

// A replica stops in three steps: it is no longer ready, but otherwise works as before
// (StopReady); it carries out no more mutations, so that leadership can be transferred
// (StopActing); and it is closed (Close).

// StopReady makes /readyz and /servingz report that this replica is stopping, so that load balancers stop
// using it. Everything else continues.
func (s *Server) StopReady() { s.stopping.Store(true) }

// ErrActing is returned by StopActing if some mutations are still running.
var ErrActing = errors.New("commands are still in progress")

// StopActing makes this replica carry out no more mutations, so that leadership can be
// transferred. It holds new ones until another replica leads, and then forwards them. For
// up to wait, it waits for a moment without running mutations while still accepting new
// ones, so that a command that hangs does not delay others. Then it accepts no more, and
// the running ones have up to settle to finish.
func (s *Server) StopActing(ctx context.Context, wait, settle time.Duration) error {
	s.idle(ctx, wait)
	s.acts.Close()
	if n := s.idle(ctx, settle); n > 0 {
		return fmt.Errorf("%w: %d", ErrActing, n)
	}
	return nil
}

// idleLook is how often idle checks.
const idleLook = 2 * time.Millisecond

// idle waits until no mutation is running, and returns how many still are after limit.
// Commands whose clients no longer wait count, too.
func (s *Server) idle(ctx context.Context, limit time.Duration) int {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		n := s.acts.Inside()
		if s.opts.Busy != nil {
			n = max(n, s.opts.Busy())
		}
		if n == 0 || !backoff.For(ctx, idleLook) {
			return n
		}
	}
}
