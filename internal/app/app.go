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
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/routehealth"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/query"
)

// StopWithin is how long a clean stop takes at most.
const StopWithin = finishWithin + settle + transferWithin + httpapi.DefaultDrainTimeout + httpapi.ShutdownGracePeriod +
	closeWithin

// closeWithin limits the last step of a clean stop, after leadership has been transferred,
// clients have been answered and workers' events are in the log.
const closeWithin = 15 * time.Second

// process is a replica with all its parts. It always has both control planes, because it
// keeps the state of both and may lead for replicas that listen for either. The configuration
// says for which it listens itself.
type process struct {
	Config
	log       hclog.Logger
	node      *cluster.Node
	state     *fsm.FSM
	directory *directory.Directory
	access    *access.Authenticator // who may use the REST ports; nil: everybody
	pace      *access.RateLimiter
	planes    replica.Planes // what the REST servers of both say together

	// What routers ask, and what hashes their prompts for the controller's plane.
	query   *query.Endpoint
	prompts *promptkeys.Finder
	podMap  func() *podmap.Map     // nil without --kv-events-map
	engines routers.Finder         // what is in GPU memory; nil if engines do not tell
	metrics []prometheus.Collector // exported on both REST ports

	// The checks behind kvctrld status.
	prober       *servers.Prober
	routing      routehealth.Options // the components that addRouters has created
	routeMonitor *routehealth.Monitor

	// What the planes add.
	addr      string                        // the first address on which REST listens
	listeners []any                         // all of them, as the log names them
	serve     []func(context.Context) error // until their context ends, or one of them fails
	rest      []*replica.Server             // each plane has one
	peers     map[string]http.Handler
	tasks     []cluster.LeaderTask
	closers   []func()
	// disconnects close the long-lived connections of workers and routers while the replica is partitioned.
	disconnects []func()
}

// Run runs a replica until ctx ends or a part of it fails. discover asks which replica answers at a REST address.
// begun is called before the data directory is opened. Until then, it may wait for a file of its settings in a way
// that no context ends, and has nothing to close.
//
// The order of the steps matters. Addresses are bound before the data directory is opened,
// so that a port in use changes nothing. REST answers while a long log is read, and while a
// cluster forms, because replicas query each other's REST for that. Workers that connect
// early have to wait. A stop begins with a transfer of leadership while everything still
// works, so that the cluster is without a leader only briefly (handOver). Then clients and
// workers are disconnected, whose last messages go to the new leader, and finally the log
// is closed.
func Run(ctx context.Context, c Config, discover func(context.Context, string) (cluster.Identity, error),
	begun func(), log hclog.Logger) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	c.spareProcessors()

	p := &process{
		Config: c, log: log, node: cluster.New(), directory: NewDirectory(c.Coordinator),
		peers:   map[string]http.Handler{},
		metrics: []prometheus.Collector{newBuildInfoMetric(c.Version, c.Commit)},
	}
	p.directory.Level, p.directory.OnLeftOut = func() int { return p.state.Registry().Level() }, leftOut(log)
	p.state = fsm.New(fsm.Options{
		Registry: registry.Options{SyncThreshold: c.SyncThreshold},
		Planes:   []fsm.Plane{coordinator.Plane{Directory: p.directory}},
		Logger:   log.Named("fsm"),
		OnFatal:  fail,
	})
	options := cluster.Options{
		DataDir: c.DataDir, NodeID: c.NodeID, PeerAddr: c.PeerAddr, PeerAdvertise: c.PeerAdvertise, URL: c.AdvertiseURL,
		PeerTLS:      c.PeerTLS,
		PeerHandlers: p.peers,
		Join:         c.Join, BootstrapExpect: c.BootstrapExpect, NoVote: c.NoVote, Discover: discover,
		CheckReady: c.checkReplicaReady, ReadyDNSName: c.ReadyDNSName,
		FSM: p.state, Members: func() []registry.Member { return p.state.Registry().Members() },
		Level: func() int { return p.state.Registry().Level() }, FormatLevel: c.FormatLevel, Version: c.Version,
		LogStore: c.LogStore, SnapshotBytes: c.LogBytesSnapshot, TimingFactor: c.RaftMultiplier,
		Logger: log, OnFatal: fail,
	}
	if err := options.Validate(); err != nil { // before a port in use hides it
		return err
	}
	defer p.close()
	for _, add := range []func() error{
		p.addAccess, p.addBackups, p.addPrefixStore, p.addRouters, p.addProber, p.addRouteMonitor,
		p.addController, p.addCoordinator,
	} {
		if err := add(); err != nil {
			return err
		}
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
		disconnectWhilePartitioned(serversCtx, p.node.Connectivity, p.disconnects)
		return nil
	})

	begun()
	started := time.Now()
	opening, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(serversCtx, cancel)()
	options.URL, options.LeaderTasks = advertisedURL(c, p.addr), p.tasks
	err := p.node.Start(opening, options)
	if err != nil {
		endServers()
		if errors.Is(err, context.Canceled) && errors.Is(context.Cause(ctx), context.Canceled) { // told to stop
			err = nil
		}
		return errors.Join(err, servers.Wait())
	}
	p.directory.Prefixes().RemoveStaleFile()
	log.Info("serving", slices.Concat([]any{"node", p.node.NodeID()}, p.listeners,
		[]any{"peer", p.node.PeerAddr(), "data_dir", c.DataDir,
			"took", time.Since(started).Round(time.Millisecond)})...)

	select {
	case <-ctx.Done(): // told to stop, or the node cannot continue
	case <-serversCtx.Done(): // a server has failed
	}
	log.Info("stopping")
	broken := context.Cause(ctx)
	if errors.Is(broken, context.Canceled) {
		broken = nil
	}
	stop := func() error {
		limit, cancel := context.WithTimeout(context.Background(), closeWithin)
		defer cancel()
		return p.node.Close(limit)
	}
	if broken != nil { // the node first: the other replicas wait until it is gone
		err = stop()
		endServers()
		return errors.Join(broken, servers.Wait(), err)
	}
	handOver(p.node, p.rest, log)
	endServers()
	if err = errors.Join(servers.Wait(), stop()); err == nil {
		log.Info("stopped")
	}
	return err
}

// spareProcessors gives Go two processors more than there are cores. It looks for what comes over connections
// when one of them has nothing to do, and else only every 10 ms. On two cores, both have a lot to do while large
// reports of MP servers are read and applied, and heartbeats waited for that. Idle processors look for work, which
// costs a lookup an eighth to a quarter more processor time, so a replica for engines alone has none to spare. Nor has
// one in a container that may not use all cores of its machine, or with GOMAXPROCS.
func (c Config) spareProcessors() {
	cores := runtime.NumCPU()
	if c.Coordinator.Addr != "" && runtime.GOMAXPROCS(0) == cores && os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(cores + 2)
	}
}

// close ends what the planes have opened, the last first.
func (p *process) close() {
	for _, end := range slices.Backward(p.closers) {
		end()
	}
}

// listen opens a REST server, which serve then runs.
func (p *process) listen(s *replica.Server, name string, serve func(context.Context) error) error {
	if err := s.Open(); err != nil {
		if !CannotListen(err) { // then the certificate is invalid
			err = Error{err}
		}
		return err
	}
	p.addr = cmp.Or(p.addr, s.Addr())
	p.listeners = append(p.listeners, name, s.Addr())
	p.serve = append(p.serve, serve)
	return nil
}

// maxConns returns the limit for the connections of each REST server. Together, they leave at
// least half of the files that the process may open to the log, the snapshots and the workers.
func (c Config) maxConns() int {
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		return httpapi.DefaultMaxConns
	}
	servers := uint64(1)
	if c.Controller && c.Coordinator.Addr != "" {
		servers = 2
	}
	return int(max(min(files.Cur/2/servers, httpapi.DefaultMaxConns), 1))
}

// advertisedURL returns the REST URL at which others reach this replica. If REST listens on
// all addresses, it uses the host that other replicas dial.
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

// URLOf returns the URL of this replica's REST server at an address. If that stands for all addresses, it has another
// host instead.
func (c Config) URLOf(addr, instead string) string {
	scheme := "http"
	if c.TLSCert != "" {
		scheme = "https"
	}
	host, port, _ := net.SplitHostPort(addr)
	if loopback.IsWildcard(host) {
		host = instead
	}
	return scheme + "://" + net.JoinHostPort(host, port)
}

// Limits for a leader that is told to stop, until it has transferred leadership. Until then
// it leads and answers as usual, but during settle it holds new commands for the next
// leader.
const (
	// finishWithin is how long to wait for running commands, because a transfer interrupts
	// them. A worker that hangs delays the stop for no longer than this.
	finishWithin = 2 * time.Second
	settle       = 100 * time.Millisecond
	// transferWithin limits the transfer itself, which usually takes milliseconds.
	transferWithin = 3 * time.Second
)

// handOver transfers leadership while this replica is still fully working, so that the
// cluster is without a leader only briefly.
func handOver(node *cluster.Node, rest []*replica.Server, log hclog.Logger) {
	for _, a := range rest {
		a.StopReady()
	}
	other := func(n cluster.NodeStatus) bool { return n.Voter && n.NodeID != node.NodeID() }
	if !node.IsLeader() || !slices.ContainsFunc(node.Status().Nodes, other) {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), finishWithin+settle+transferWithin)
	defer cancel()
	var acting errgroup.Group
	for _, a := range rest {
		acting.Go(func() error { return a.StopActing(ctx, finishWithin, settle) })
	}
	if err := acting.Wait(); err != nil {
		log.Warn("transferring leadership while cache commands are still running; the commands will be interrupted",
			"error", err)
	}
	began := time.Now()
	if err := node.Transfer(ctx, ""); err != nil {
		log.Warn("leadership transfer failed", "error", err)
		return
	}
	log.Info("leadership transferred", "took", time.Since(began).Round(time.Millisecond))
}

// CannotListen reports whether an address cannot be listened on, because it is in use or does not belong to this
// machine.
func CannotListen(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "listen"
}
