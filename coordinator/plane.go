// Package coordinator creates and connects the components of the coordinator plane, so that the program need not know
// them. A new component is added here.
package coordinator

import (
	"cmp"
	"context"
	"net/http"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/departure"
	"github.com/kvctrl/kvctrl/coordinator/erasure"
	"github.com/kvctrl/kvctrl/coordinator/hitrate"
	"github.com/kvctrl/kvctrl/coordinator/kafka"
	"github.com/kvctrl/kvctrl/coordinator/liveness"
	"github.com/kvctrl/kvctrl/coordinator/loopstats"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/repair"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
)

// Plane is the coordinator plane of one replica. It is built in two steps, New and Assemble, because the components
// that serve routers read from the plane, and its REST server reads from them.
type Plane struct {
	opts Options

	client     *client.Client
	departures *departure.Board
	tracker    *liveness.Tracker
	outbox     *outbox.Outbox
	commander  *servers.Commander
	repairer   *repair.Repairer
	rest       *api.Server     // set by Assemble
	eraser     *erasure.Eraser // nil in a simulation without a data directory
	kafka      *kafka.Consumer // nil if events arrive over HTTP
	imported   chan struct{}   // closed after the import of LMCache's checkpoint

	// These are nil in a simulation.
	prober   *client.Prober
	hitMeter *hitrate.Meter

	parts Parts
}

// New returns the coordinator plane of a replica. It starts nothing, and fails only if the options are invalid.
func New(o Options) (*Plane, error) {
	p := &Plane{opts: o, imported: make(chan struct{}), parts: Parts{PeerHandlers: map[string]http.Handler{}}}
	if o.Eviction.Policy != nil {
		o.Logger.Info("L2 storage policy", "rules", strings.Join(l2policy.Describe(*o.Eviction.Policy), "; "))
	}
	simulation := cmp.Or(o.Simulation, &Simulation{})
	p.client = client.New(p.apiKey(), simulation.Transport)
	p.departures = departure.NewBoard(o.Node)
	p.tracker = liveness.New(liveness.Options{
		Log: o.Node, Leader: o.Node, Directory: o.Directory, Timeout: o.Timeout, CheckInterval: o.CheckInterval,
		Clock: o.Node.Clock(), Departures: p.departures, Logger: o.Logger.Named("liveness"),
	})
	commands := servers.Options{
		Log: o.Node, Registry: o.State.Registry, Directory: o.Directory, Client: p.client, Eviction: o.Eviction,
		Leader: o.Node, Clock: o.Node.Clock(), Panics: o.Panics, Logger: o.Logger.Named("servers"),
	}
	if o.Kafka.Servers != nil {
		if err := p.addKafka(); err != nil {
			return nil, err
		}
		commands.EventsBlocked = func(until time.Time) bool { return p.rest.EventsBlocked(until) }
	}
	if o.Simulation == nil {
		if err := p.openPrefixStore(); err != nil {
			return nil, err
		}
		p.addProber()
		p.addHitMeter()
		p.addLivenessProbe()
	}
	if o.Simulation == nil || o.DataDir != "" {
		p.addEraser()
		commands.ConfirmErasure = p.eraser.Confirm
	}
	p.outbox = outbox.New(outbox.Options{
		Log: o.Node, Directory: o.Directory, TokenMemory: o.TokenMemory, DrainTimeout: simulation.DrainTimeout,
		Clock: o.Node.Clock(), Logger: o.Logger.Named("outbox"),
	})
	p.commander = servers.NewCommander(commands)
	p.repairer = repair.New(repair.Options{
		Log: o.Node, Directory: o.Directory, Servers: p.client, L1Servers: p.client, NoPrefetch: o.NoPrefetch,
		Clock: o.Node.Clock(), Panics: o.Panics, Logger: o.Logger.Named("healing"),
	})

	p.supervise("heartbeat reports", p.tracker.Serve)
	p.supervise("prefetch cleanup", func(ctx context.Context) error {
		return client.CleanPrefetches(ctx, p.client, o.Directory.Server)
	})
	p.serve(p.servePrefixes)
	p.lead(p.tracker.LeaderTask(), p.repairer.LeaderTask())
	p.lead(p.commander.LeaderTasks()...)
	p.parts.PeerHandlers["/coordinator/"] = p.tracker.PeerHandler()
	p.parts.PeerHandlers["/storage/"] = p.commander.StorageHandler()
	p.parts.PeerHandlers[prefixesPath] = http.HandlerFunc(p.handlePrefixRequest)
	return p, nil
}

// addKafka creates the consumer, which starts when the checkpoint has been imported.
func (p *Plane) addKafka() (err error) {
	o := p.opts
	p.kafka, err = kafka.New(kafka.Options{
		Servers: o.Kafka.Servers, Topic: o.Kafka.Topic, Name: o.Kafka.Name, Log: o.Node, Directory: o.Directory,
		Clock: o.Node.Clock(), TokenMemory: o.TokenMemory, After: p.imported, Logger: o.Logger.Named("kafka"),
	})
	if err != nil {
		return err
	}
	p.lead(p.kafka.LeaderTask())
	return nil
}

// apiKey returns the key for requests to MP servers, which accept the same keys as the plane.
func (p *Plane) apiKey() string { return cmp.Or(p.opts.Keys...) }

// supervise is like serve for a function that can start over after a panic.
func (p *Plane) supervise(name string, run func(context.Context) error) {
	p.serve(func(ctx context.Context) error { return p.opts.Panics.Supervise(ctx, p.opts.Logger, name, run) })
}

// serve adds functions that run on every replica.
func (p *Plane) serve(run ...func(context.Context) error) {
	p.parts.Serve = append(p.parts.Serve, run...)
}

// lead adds tasks that run on the leader.
func (p *Plane) lead(tasks ...cluster.LeaderTask) {
	p.parts.LeaderTasks = append(p.parts.LeaderTasks, tasks...)
}

// Assemble creates the REST server, and returns everything that the replica must run. shared holds the options that
// both planes have in common, such as TLS and authentication. Call it once.
func (p *Plane) Assemble(shared api.Options) (Parts, error) {
	o := p.opts
	apiOptions := p.apiOptions(shared)
	var err error
	if p.rest, err = api.New(apiOptions); err != nil {
		return Parts{}, err
	}
	p.parts.REST = p.rest.Server
	// Of the forwarded requests, the plane takes only the commands for MP servers. The controller takes the others.
	p.parts.PeerHandlers["/rest/cache/"] = p.rest.PeerHandler()
	p.parts.PeerHandlers["/rest/instances/"] = p.rest.PeerHandler()

	if o.Addr == "" {
		close(p.imported) // There is no checkpoint to import, so the Kafka consumer can start when this replica leads.
		if o.Simulation != nil {
			p.serve(p.outbox.Serve) // The simulation calls the REST handler directly.
		}
		return p.parts, nil
	}
	importCheckpoint, err := p.prepareCheckpointImport()
	if err != nil {
		return Parts{}, err
	}
	// The outbox starts after the checkpoint import, because cache events are newer than the checkpoint. It stops
	// after the REST server, so that it can commit the last events through the next leader.
	p.parts.ServeREST = func(ctx context.Context) error {
		outboxCtx, end := context.WithCancel(context.WithoutCancel(ctx))
		defer end()
		var both errgroup.Group
		both.Go(func() error {
			importCheckpoint(ctx)
			close(p.imported)
			return p.outbox.Serve(outboxCtx)
		})
		both.Go(func() error {
			defer end()
			return p.rest.Serve(ctx)
		})
		return both.Wait()
	}
	return p.parts, nil
}

// apiOptions completes the options of the REST server with the plane's components and settings.
func (p *Plane) apiOptions(a api.Options) api.Options {
	o := p.opts
	a.Node = o.Node
	a.Clock = o.Node.Clock()
	a.State = o.State
	a.Directory = o.Directory
	a.Addr = o.Addr
	a.IdleTimeout = max(o.KeepAlive, 2*time.Minute)
	a.RecordHeartbeat = p.tracker.RecordHeartbeat
	a.HeartbeatAges = p.tracker.HeartbeatAges
	a.Outbox = p.outbox
	a.Commander = p.commander
	a.Servers = p.client
	a.Departures = p.departures
	a.ChunkSize = o.ChunkSize
	a.HashAlgorithm = o.HashAlgorithm
	a.BlendStride = o.BlendStride
	a.LeaseShare = o.LeaseShare
	a.NoEviction = o.NoEviction
	a.NoPrefetch = o.NoPrefetch
	a.OptionalTags = o.OptionalTags
	a.DiscardsTokenIDs = o.TokenMemory <= 0
	a.Logger = o.Logger.Named("coordinator")
	a.Loops = map[string]*loopstats.Loop{"health": &p.tracker.Checks, "healing": &p.repairer.Passes}
	a.Kafka = p.kafka
	if !o.NoEviction {
		a.Loops["eviction"] = &p.commander.EvictionStats
	}
	if o.Simulation == nil {
		a.Probe = p.prober.Result
		a.HitRate = p.hitMeter.Report
	}
	return a
}

// Close releases the plane's resources after its parts have stopped.
func (p *Plane) Close() {
	if p.rest != nil {
		p.rest.Close(context.Background())
	}
	p.client.Close()
	p.closePrefixStore()
}
