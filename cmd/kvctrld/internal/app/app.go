package app

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"os"
	"runtime"
	"slices"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/backup"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/httpapi/routehealth"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
	"github.com/kvctrl/kvctrl/registry"
)

// process holds the components of one replica. It always runs both planes, because it replicates the state of both and
// may become the leader of replicas that serve either. The configuration selects the planes whose ports it opens.
type process struct {
	Config
	dryRun      bool // set by Check
	log         hclog.Logger
	node        *cluster.Node
	state       *fsm.FSM
	directory   *directory.Directory
	access      *access.Authenticator // nil if authentication is disabled
	backups     *backup.Schedule
	rateLimiter *access.RateLimiter
	panics      *panics.Guard
	planes      replica.Planes // lets each REST server report on both planes

	coordinator *coordinator.Plane

	// Components that serve routers.
	query   *query.Endpoint        // handles POST /query
	prompts *promptkeys.Finder     // hashes prompts for the controller plane
	podMap  func() *podmap.Map     // nil without --kv-events-map
	engines routers.TenantIndex    // finds prefixes in GPU memory; nil without KV events from engines
	metrics []prometheus.Collector // exported on both REST ports

	// The checks behind kvctrld status.
	routing      routehealth.Options // the components that addRouters has created
	routeMonitor *routehealth.Monitor

	// The add methods fill in the following fields, and Run uses them.
	addr      string                        // address of the first REST listener
	listeners []any                         // alternating names and addresses, for the startup log message
	serve     []func(context.Context) error // run until their context ends or one of them fails
	rest      []*replica.Server             // one REST server per plane
	peers     map[string]http.Handler       // handlers of the peer port, by path prefix
	tasks     []cluster.LeaderTask
	closers   []func()
	// disconnects close the long-lived connections of workers and routers while the replica is partitioned.
	disconnects []func()
}

// newProcess returns a process without components, and the options of its Raft node. fail receives fatal errors.
func newProcess(c Config, discover func(context.Context, string) (cluster.Identity, error), fail func(error),
	log hclog.Logger) (*process, cluster.Options) {
	p := &process{
		Config: c, log: log, node: cluster.New(), directory: NewDirectory(c.Coordinator),
		peers:  map[string]http.Handler{},
		panics: panics.NewGuard(),
	}
	if c.HostIsPeerHost {
		p.planes.DefaultHost = c.Host
	}
	p.metrics = []prometheus.Collector{newBuildInfoMetric(c.Version, c.Commit), p.panics.Metrics()}
	p.directory.Level = func() int { return p.state.Registry().Level() }
	p.directory.OnLeftOut = unindexedChunkLogger(log)
	p.state = fsm.New(fsm.Options{
		Registry: registry.Options{SyncThreshold: c.SyncThreshold},
		Planes:   []fsm.Plane{mpfsm.Plane{Directory: p.directory}},
		Logger:   log.Named("fsm"),
		OnFatal:  fail,
	})
	options := cluster.Options{
		DataDir: c.DataDir, NodeID: c.NodeID, PeerAddr: c.PeerAddr, PeerAdvertise: c.PeerAdvertise, URL: c.AdvertiseURL,
		PeerTLS:      c.PeerTLS,
		PeerHandlers: p.peers,
		Join:         c.Join, BootstrapExpect: c.BootstrapExpect, NoVote: c.NoVote, Discover: discover,
		Unauthenticated: !c.Authenticates(),
		CheckReady:      c.checkReplicaReady, ReadyDNSName: c.ReadyDNSName,
		FSM: p.state, FormatLevel: c.FormatLevel, Version: c.Version,
		LogStore: c.LogStore, SnapshotBytes: c.LogBytesSnapshot, TimingFactor: c.RaftMultiplier,
		CheckInterval: c.ConsistencyCheckInterval, SaveDiverged: p.saveDivergedState,
		BeforeBackup: p.beforeBackup, MakeRoom: p.makeRoom, Logger: log, OnFatal: fail,
	}
	return p, options
}

// addComponents creates the components in the order of their dependencies. Unless p.dryRun is set, it binds their
// ports. It must not change the data directory, which another process may be using.
func (p *process) addComponents() error {
	for _, add := range []func() error{
		p.addAccess, p.addBackups, p.addTaskCheck, p.newCoordinatorPlane, p.addRouters, p.addRouteMonitor,
		p.addController, p.addCoordinator,
	} {
		if err := add(); err != nil {
			return err
		}
	}
	return nil
}

// Run runs a replica until ctx ends or a component fails. discover returns the identity of the replica at a REST
// address. Run calls onConfigured just before it opens the data directory. Until that call, Run may block on a
// configuration file regardless of ctx, and the process can exit without cleanup.
//
// The order of the steps matters. Ports are bound before the data directory is opened, so that a port conflict leaves
// the directory unchanged. The REST servers run during log replay and bootstrap, because replicas discover each other
// over REST. Workers that connect early must wait.
//
// A shutdown starts with a leadership transfer while all components still work, so that the cluster is leaderless only
// briefly. Run then disconnects clients and workers, forwards their last messages to the new leader, and closes the
// log. A removed replica shuts down in the same way.
func Run(ctx context.Context, c Config, discover func(context.Context, string) (cluster.Identity, error),
	onConfigured func(), log hclog.Logger) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	c.raiseGOMAXPROCS()

	p, options := newProcess(c, discover, fail, log)
	if err := options.Validate(); err != nil { // Report invalid options before a port conflict can hide them.
		return err
	}
	defer p.close()
	if err := p.addComponents(); err != nil {
		p.close()
		return c.withBusyPorts(err)
	}

	// Owner: this function, which waits for all servers below. They end with serversCtx, or
	// when one of them fails.
	serversCtx, endServers := context.WithCancel(context.WithoutCancel(ctx))
	defer endServers()
	servers, serversCtx := errgroup.WithContext(serversCtx)
	for _, serve := range p.serve {
		servers.Go(func() error { return serve(serversCtx) })
	}
	servers.Go(func() error {
		disconnectWhilePartitioned(serversCtx, p.connectivity, p.disconnects)
		return nil
	})

	onConfigured()
	started := time.Now()
	opening, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(serversCtx, cancel)()
	options.URL = advertisedURL(c, p.addr)
	options.LeaderTasks = p.supervisedTasks()
	options.Companions = p.directory.Prefixes()
	err := p.node.Start(opening, options)
	if err != nil {
		endServers()
		// Cancellation by a shutdown request is not an error.
		if errors.Is(err, context.Canceled) && errors.Is(context.Cause(ctx), context.Canceled) {
			err = nil
		}
		return errors.Join(err, servers.Wait())
	}
	log.Info("serving", slices.Concat([]any{"node", p.node.NodeID()}, p.listeners,
		[]any{"peer", p.node.PeerAddr(), "data_dir", c.DataDir,
			"took", time.Since(started).Round(time.Millisecond)})...)

	select {
	case <-ctx.Done(): // A shutdown was requested, or the node has failed.
	case <-serversCtx.Done(): // a server has failed
	}
	log.Info("stopping")
	fatalErr := context.Cause(ctx)
	if errors.Is(fatalErr, context.Canceled) {
		fatalErr = nil
	}
	stop := func() error {
		limit, cancel := context.WithTimeout(context.Background(), nodeCloseTimeout)
		defer cancel()
		return p.node.Close(limit)
	}
	if fatalErr != nil && !errors.Is(fatalErr, cluster.ErrRemoved) {
		// Close the node first, because the other replicas wait until it is gone.
		err = stop()
		endServers()
		return errors.Join(fatalErr, servers.Wait(), err)
	}
	p.withdraw()
	endServers()
	if err = errors.Join(fatalErr, servers.Wait(), stop()); err == nil {
		log.Info("stopped")
	}
	return err
}

// beforeBackup implements cluster.Options.BeforeBackup.
func (p *process) beforeBackup(ctx context.Context) error { return p.coordinator.BeforeBackup(ctx) }

// makeRoom implements cluster.Options.MakeRoom. It deletes old backups.
func (p *process) makeRoom(self cluster.Identity) { p.backups.MakeRoom(self) }

// raiseGOMAXPROCS sets GOMAXPROCS to the number of cores plus two, on a replica that serves MP servers. The Go runtime
// polls the network when a P is idle, and otherwise only every 10 ms. On two cores, large event reports keep both Ps
// busy, which delays heartbeats. Idle Ps spin and add 12 to 25% to the CPU time of a lookup, so a replica that serves
// only the controller plane keeps the default. An explicit GOMAXPROCS or a container CPU limit is also respected.
func (c Config) raiseGOMAXPROCS() {
	cores := runtime.NumCPU()
	if c.Coordinator.Addr != "" && runtime.GOMAXPROCS(0) == cores && os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(cores + 2)
	}
}

// close releases the components' resources in reverse order of creation.
func (p *process) close() {
	for _, end := range slices.Backward(p.closers) {
		end()
	}
	p.closers = nil
}

// listen binds a REST server's port, and registers serve to run the server.
func (p *process) listen(s *replica.Server, name string, serve func(context.Context) error) error {
	if p.dryRun {
		return nil
	}
	if err := s.Open(); err != nil {
		if !CannotListen(err) { // Any other error is an invalid certificate.
			err = Error{err}
		}
		return err
	}
	p.addr = cmp.Or(p.addr, s.Addr())
	p.listeners = append(p.listeners, name, s.Addr())
	p.serve = append(p.serve, serve)
	return nil
}

// maxConns returns the connection limit of each REST server. The servers together use at most half of the process's
// file descriptors, which leaves the other half for the log, the snapshots and the workers.
func (c Config) maxConns() int {
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		return rest.DefaultMaxConns
	}
	servers := uint64(1)
	if c.Controller && c.Coordinator.Addr != "" {
		servers = 2
	}
	return int(max(min(files.Cur/2/servers, rest.DefaultMaxConns), 1))
}

// advertisedURL returns the REST URL that this replica advertises. If the REST server listens on a wildcard address,
// the URL has the host of the peer address.
func advertisedURL(c Config, bound string) string {
	if c.AdvertiseURL != "" {
		return c.AdvertiseURL
	}
	host, _, _ := net.SplitHostPort(cmp.Or(c.PeerAdvertise, c.PeerAddr))
	if loopback.IsWildcard(host) {
		host = "127.0.0.1"
	}
	return c.URLOf(bound, host)
}

// URLOf returns the URL of a REST server of this replica that listens on addr. If addr has a wildcard host, the URL has
// fallbackHost instead.
func (c Config) URLOf(addr, fallbackHost string) string {
	scheme := "http"
	if c.TLSCert != "" {
		scheme = "https"
	}
	host, port, _ := net.SplitHostPort(addr)
	if loopback.IsWildcard(host) {
		host = fallbackHost
	}
	return scheme + "://" + net.JoinHostPort(host, port)
}

// CannotListen reports whether err is a failure to bind an address, for example because the port is in use.
func CannotListen(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "listen"
}
