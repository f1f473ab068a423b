// Package wiring defines how a replica and its coordinator plane are connected. The types are internal, so that a new
// feature of the plane changes no public API.
//
// Callers: coordinator/plane implements Plane. cmd/kvctrld and the Raft simulation in package cluster use it.
package wiring

import (
	"context"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/routehealth"
)

// Options are what a replica provides to its coordinator plane.
type Options struct {
	Coordinator
	Node      *cluster.Node
	State     *fsm.FSM
	Directory *directory.Directory
	// DataDir is the replica's data directory. The plane does not change it before it is served.
	DataDir string
	// HasPeers is true if the replica is configured to join other replicas.
	HasPeers bool
	// Simulation is nil in a real replica.
	Simulation *Simulation
	Logger     hclog.Logger
}

// Simulation connects a plane to a simulated fleet. Such a plane opens no port, keeps token IDs in memory, and sends no
// probes or scrapes. It erases only if it has a data directory.
type Simulation struct {
	// Transport carries the requests to MP servers.
	Transport http.RoundTripper
	// DrainTimeout limits how long the outbox delays a shutdown.
	DrainTimeout time.Duration
}

// Plane is the coordinator plane of one replica. It is built in two steps, because the components that serve routers
// read from the plane, and its REST server reads from them.
type Plane interface {
	// ServersInUse returns the MP servers that the pod map should cover, and whether engines use each of them.
	ServersInUse() []routehealth.Server
	// Models returns the models that MP servers store or have an engine for. A name can occur more than once.
	Models() []string
	// BeforeBackup keeps the token IDs of deleted chunks out of a backup.
	BeforeBackup(ctx context.Context) error
	// Assemble creates the REST server, and returns everything that the replica must run. shared holds the options
	// that both planes have in common, such as TLS and authentication. Call it once.
	Assemble(shared api.Options) (Parts, error)
	// Close releases the plane's resources after its parts have stopped.
	Close()
}

// Parts are the pieces of a plane that the replica runs.
type Parts struct {
	// REST is the plane's REST server. Even without a listener, it handles the requests that followers forward.
	REST *replica.Server
	// ServeREST runs the REST server, which must be open, until its context ends. It is nil without a listener.
	ServeREST func(context.Context) error
	// Serve holds the functions that run on every replica until their context ends.
	Serve       []func(context.Context) error
	LeaderTasks []cluster.LeaderTask
	// PeerHandlers are the handlers of the peer port, by path prefix.
	PeerHandlers map[string]http.Handler
}
