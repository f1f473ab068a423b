package app

import (
	"context"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/heal"
	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/erasure"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
)

// PlaneOptions configure a CoordinatorPlane.
type PlaneOptions struct {
	Coordinator
	Node      *cluster.Node
	State     *fsm.FSM
	Directory *directory.Directory
	// Client sends the requests to MP servers.
	Client *servers.Client
	// ConfirmErasure and DrainTimeout are passed on to the commander and the outbox. Both are optional.
	ConfirmErasure func(ctx context.Context, request int64) []erasure.Confirmation
	DrainTimeout   time.Duration
	Logger         hclog.Logger
}

// CoordinatorPlane holds the components of the coordinator plane that open no port or file. The Raft simulation in
// package cluster uses it too, so that it tests the wiring of a real replica.
type CoordinatorPlane struct {
	// The caller must run ServePrefixes, and the Serve methods of Tracker and Outbox.
	Tracker *liveness.Tracker
	Outbox  *outbox.Outbox

	opts      PlaneOptions
	commander *servers.Commander
	healer    *heal.Healer
}

// NewCoordinatorPlane creates and connects the components. It starts nothing.
func NewCoordinatorPlane(o PlaneOptions) *CoordinatorPlane {
	return &CoordinatorPlane{
		opts: o,
		Tracker: liveness.New(liveness.Options{
			Log: o.Node, Leader: o.Node, Directory: o.Directory, Timeout: o.Timeout, CheckInterval: o.CheckInterval,
			Logger: o.Logger.Named("liveness"),
		}),
		Outbox: outbox.New(outbox.Options{
			Log: o.Node, Directory: o.Directory, TokenMemory: o.TokenMemory, DrainTimeout: o.DrainTimeout,
			Logger: o.Logger.Named("outbox"),
		}),
		commander: servers.NewCommander(servers.Options{
			Log: o.Node, Registry: o.State.Registry, Directory: o.Directory, Client: o.Client, Eviction: o.Eviction,
			Leader: o.Node, ConfirmErasure: o.ConfirmErasure, Logger: o.Logger.Named("servers"),
		}),
		healer: heal.New(heal.Options{
			Log: o.Node, Directory: o.Directory, Servers: o.Client, L1Servers: o.Client, NoPrefetch: o.NoPrefetch,
			Logger: o.Logger.Named("healing"),
		}),
	}
}

// NewAPI returns the plane's REST server. It completes the given options with the plane's components and settings.
func (c *CoordinatorPlane) NewAPI(a api.Options) (*api.Server, error) {
	o := c.opts
	a.Node, a.State, a.Directory = o.Node, o.State, o.Directory
	a.Heard, a.Silence = c.Tracker.RecordHeartbeat, c.Tracker.HeartbeatAges
	a.Outbox, a.Commander, a.Servers = c.Outbox, c.commander, o.Client
	a.ChunkSize, a.HashAlgorithm, a.BlendStride = o.ChunkSize, o.HashAlgorithm, o.BlendStride
	a.LeaseShare, a.NoEviction, a.NoPrefetch = o.LeaseShare, o.NoEviction, o.NoPrefetch
	a.DiscardsTokenIDs = o.TokenMemory <= 0
	a.Logger = o.Logger.Named("coordinator")
	a.Loops = map[string]*loopstats.Loop{"health": &c.Tracker.Checks, "healing": &c.healer.Passes}
	if !o.NoEviction {
		a.Loops["eviction"] = &c.commander.Looks
	}
	return api.New(a)
}

// LeaderTasks returns the tasks that the plane runs on the leader.
func (c *CoordinatorPlane) LeaderTasks() []cluster.LeaderTask {
	return append([]cluster.LeaderTask{c.Tracker.LeaderTask(), c.healer.LeaderTask()}, c.commander.LeaderTasks()...)
}

// PeerHandlers returns the plane's handlers for the peer port, by path prefix. Of the forwarded requests, they take
// only the commands for MP servers, and leave the others to the controller's REST server.
func (c *CoordinatorPlane) PeerHandlers(rest *api.Server) map[string]http.Handler {
	return map[string]http.Handler{
		"/coordinator/":    c.Tracker.PeerHandler(),
		"/rest/cache/":     rest.PeerHandler(),
		"/rest/instances/": rest.PeerHandler(),
		"/storage/":        c.commander.StorageHandler(),
		servers.MovesPath:  c.commander.PeerHandler(),
		prefixesPath:       http.HandlerFunc(c.handlePrefixRequest),
	}
}
