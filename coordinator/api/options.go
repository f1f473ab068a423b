package api

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/kafka"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/query"
)

// Node is the cluster as seen by this replica; *cluster.Node implements it.
type Node interface {
	replica.Node
	cluster.Submitter
}

// State is this replica's copy of the replicated state; *fsm.FSM implements it.
type State interface{ replica.State }

// Options are a server's dependencies and limits. Node, State, Directory and Outbox are required.
type Options struct {
	Node  Node
	State State
	// Directory is the coordinator plane's part of the state.
	Directory *directory.Directory
	// Heard is told of every sign of life of a registered server, with the lease of its
	// registration. It must return at once. nil if nobody wants to know.
	Heard func(id string, lease uint64)
	// Outbox takes what MP servers report of their caches.
	Outbox *outbox.Outbox
	// Kafka is where the reports come from instead; nil if they come over HTTP.
	Kafka *kafka.Consumer
	// Loops are the background loops of this process, by LMCache's names for them.
	Loops map[string]*loopstats.Loop
	// Silence asks the leader how long registered servers have been silent, by lease. Default:
	// it is not known.
	Silence func(ctx context.Context) (map[uint64]time.Duration, error)
	// Deprecated: TokenMemory is not needed: the outbox has its own.
	TokenMemory int64
	// ChunkSize is the least chunk size that may become the fleet's, or 0 for any.
	ChunkSize int64
	// BlendStride is how far apart the positions of a prompt are at which fragments are looked
	// for (1), if Directory.Blend is set.
	BlendStride int
	// HashAlgorithm is how MP servers hash chunks (tokens.New). Default: blake3.
	HashAlgorithm string
	// Commander sends commands to MP servers, and Servers asks them. Without them, there are no
	// endpoints for that.
	Commander *servers.Commander
	Servers   *servers.Client
	// NoEviction and NoPrefetch leave out the endpoints that LMCache's coordinator lacks without
	// its FleetEvictionController and PrefetchManager.
	NoEviction, NoPrefetch bool
	// LeaseShare is how much of a tenant's quota its leases may take (0.5).
	LeaseShare float64
	// Access knows the tokens of clients; nil if they need none. Pace limits what they change.
	Access *access.Keeper
	Pace   *access.Pace
	// Engines knows what is in the GPU memory of engines, by MP server; nil if nobody does.
	Engines routers.Finder
	// PodMap returns the current pod map, or nil. It translates model names and assigns engines to servers. Optional.
	PodMap func() *podmap.Map
	// Probe returns what is known about an MP server's HTTP port; nil if the ports are not probed.
	Probe func(serverID string) servers.ProbeResult
	// DiscardsTokenIDs is true if the replica drops the token IDs in cache events (--token-memory 0).
	DiscardsTokenIDs bool
	// Routing returns the health of the path from the caches to the routers; nil if it is not checked.
	Routing func() replica.RoutingReport
	// Planes are all REST servers of this process; nil if this is the only one.
	Planes *replica.Planes
	// Query answers routers; without it, there is no /query.
	Query *query.Endpoint
	// Metrics are those of parts that both planes share.
	Metrics []prometheus.Collector

	// Addr is the address to listen on ("0.0.0.0:9300"); with port 0, the system chooses
	// one.
	Addr string
	// TLSCert and TLSKey are files. If they are set, the server accepts only TLS. With
	// TLSClientCA, clients must present a certificate that this CA has signed.
	TLSCert, TLSKey, TLSClientCA string
	// PageNames are as in rest.Options.
	PageNames []string

	// The limits are those of rest.Options, with the same defaults, except that MaxBodies has
	// room for two of the largest POST /events.
	MaxBody, MaxBodies                                    int64
	MaxConns, MaxHeaderBytes                              int
	ReadWait                                              time.Duration
	HeaderTimeout, BodyTimeout, WriteTimeout, IdleTimeout time.Duration
	DrainTimeout                                          time.Duration

	// Profiler handles GET /debug/pprof/, as net/http/pprof does. If it is nil, that path does not exist.
	Profiler http.Handler
	// Version is shown in /openapi.json.
	Version string
	Logger  hclog.Logger
	// Now is the clock (time.Now).
	Now func() time.Time
}

func (o Options) withDefaults() Options {
	rest.SetDefault(&o.Addr, "0.0.0.0:9300")
	rest.SetDefault(&o.Version, "unknown")
	rest.SetDefault(&o.HashAlgorithm, tokens.Blake3)
	rest.SetDefault(&o.BlendStride, 1)
	rest.SetDefault(&o.LeaseShare, 0.5)
	if o.Heard == nil {
		o.Heard = func(string, uint64) {}
	}
	if o.Silence == nil {
		o.Silence = func(context.Context) (map[uint64]time.Duration, error) { return nil, cluster.ErrNoLeader }
	}
	if o.PodMap == nil {
		o.PodMap = func() *podmap.Map { return nil }
	}
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	return o
}

// base returns the options that every REST server has, with their defaults.
func (o Options) base() rest.Options {
	b := rest.Options{
		Name: "coordinator", Rival: "coordinator", Addr: o.Addr, Node: o.Node, Explain: problemOf,
		TLSCert: o.TLSCert, TLSKey: o.TLSKey, TLSClientCA: o.TLSClientCA, ReadWait: o.ReadWait,
		MaxBody: o.MaxBody, MaxBodies: o.MaxBodies, MaxConns: o.MaxConns, MaxHeaderBytes: o.MaxHeaderBytes,
		HeaderTimeout: o.HeaderTimeout, BodyTimeout: o.BodyTimeout, WriteTimeout: o.WriteTimeout,
		IdleTimeout: o.IdleTimeout, DrainTimeout: o.DrainTimeout, PageNames: o.PageNames, Logger: o.Logger,
	}
	rest.SetDefault(&b.MaxBodies, 2*max(maxEvents, o.MaxBody))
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
	need(o.Directory != nil, "no Directory")
	need(o.Outbox != nil, "no Outbox")
	need((o.Commander == nil) == (o.Servers == nil), "Commander and Servers must be set together")
	need(o.ChunkSize >= 0 && o.ChunkSize <= directory.MaxChunkSize,
		"minimum chunk size %d: want 1 to %d, or 0 for any", o.ChunkSize, directory.MaxChunkSize)
	need(o.BlendStride >= 1, "blend stride %d: want at least 1", o.BlendStride)
	if _, err := tokens.New(o.HashAlgorithm, tokens.DefaultChunkSize); err != nil {
		faults = append(faults, fmt.Errorf("hash algorithm: %w", err))
	}
	if err := errors.Join(append(faults, o.base().Validate())...); err != nil {
		return fmt.Errorf("coordinator API options: %w", err)
	}
	return nil
}
