package coordinator

import (
	"context"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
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
	// Panics contains the panics of jobs, commands, eviction and repair. It is nil in a simulation.
	Panics *panics.Guard
	Logger hclog.Logger
}

// Simulation connects a plane to a simulated fleet. Such a plane opens no port, keeps token IDs in memory, and sends no
// probes or scrapes. It erases only if it has a data directory.
type Simulation struct {
	// Transport carries the requests to MP servers.
	Transport http.RoundTripper
	// DrainTimeout limits how long the outbox delays a shutdown.
	DrainTimeout time.Duration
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
