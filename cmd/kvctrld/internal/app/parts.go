package app

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"math"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/backup"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/httpapi/routehealth"
	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/engines"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/routers/publish"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/registry"
)

// This file creates the components of a replica other than the Raft node, in the order in which Run adds them.

// addAccess creates the authenticator and the rate limiter of the REST ports.
func (p *process) addAccess() (err error) {
	log := p.log.Named("access")
	logLimit := &loglimit.Limiter{Interval: time.Minute, Max: 4}
	p.access, err = access.New(access.Options{
		File: p.Access.AuthFile,
		Keys: p.apiKeys(),
		Failed: func(err error) {
			log.Error("cannot reload the API tokens; keeping the previous ones", "error", err)
		},
		Unhashed: func(name string) {
			if _, due := logLimit.Due(name, time.Now()); due {
				log.Warn("rejected a request: the bearer token equals a value that --auth-file lists as a SHA-256 hash",
					"name", name,
					"hint", "clients must send the plaintext token; --auth-file must contain the token's SHA-256 hash")
			}
		},
	})
	if err != nil {
		return Error{fmt.Errorf("auth-file: %w", err)}
	}
	p.rateLimiter = &access.RateLimiter{Rate: p.Access.Changes,
		Burst: int(min(math.Ceil(p.Access.Changes), math.MaxInt32))}
	return nil
}

// addBackups adds scheduled backups. Every replica writes its own backups, so that the loss of one machine never loses
// all of them. The metrics are exported even without a schedule, because an alert depends on them.
func (p *process) addBackups() error {
	b := p.Backup
	s := &backup.Schedule{
		Dir: b.Dir, Interval: b.Interval, Keep: b.Keep, DataDir: p.DataDir, Node: p.node, Logger: p.log.Named("backup"),
	}
	p.backups = s
	if s.Dir == "" {
		s.Interval = 0
	} else {
		p.serve = append(p.serve, s.Serve)
	}
	p.metrics = append(p.metrics, s.Metrics())
	p.planes.AddCheck(func() []problem.Finding { return backupProblems(s.Stats()) })
	return nil
}

// addTaskCheck makes the status report the tasks that keep panicking.
func (p *process) addTaskCheck() error {
	p.planes.AddCheck(func() []problem.Finding { return taskProblems(p.panics.Latest(), time.Now()) })
	return nil
}

// addRouters adds the components that serve routers: the KV event publisher and POST /query. It connects the routers
// packages, which import neither plane, to both planes. It must run before the planes are added, because their REST
// servers use these components.
func (p *process) addRouters() error {
	var err error
	if p.prompts, err = p.Finder(p.log.Named("hash")); err != nil {
		return Error{err}
	}
	servers, err := feed.New(feed.Options{
		Directory: p.directory, HashAlgorithm: p.Coordinator.HashAlgorithm, ChunkSize: int(p.Coordinator.ChunkSize),
		TokenMemory: p.Coordinator.TokenMemory,
	})
	if err != nil {
		return Error{err}
	}
	finders := []routers.Finder{&httpapi.Engines{State: p.state, Prompts: p.prompts}, servers}
	events := publish.Options{
		Source: servers, Connect: p.Routers.Connect, Ready: p.node.Ready, Now: p.node.Clock().Now,
		Logger: p.log.Named("routers"),
	}
	var pods *podmap.Watcher
	if p.Routers.Map != "" {
		pods, err = podmap.Open(podmap.Options{
			File: p.Routers.Map, Servers: p.registeredInstances, OnMultiNode: p.directory.SetMultiNodeEngines,
			Logger: p.log.Named("pods"),
		})
		if err != nil {
			return Error{fmt.Errorf("kv-events-map: %w", err)}
		}
	}
	// The engines and the publisher refer to each other, so resync is replaced once the publisher exists.
	resync := func(string) {}
	if p.Routers.Engines != "" || pods != nil {
		e, err := engines.New(engines.Options{
			File: p.Routers.Engines, Pods: enginesOf(pods), Tokens: servers,
			Changed: func(pod string) { resync(pod) }, ModelLearned: func() { resync("") },
			Log: p.log.Named("engines"),
		})
		if err != nil {
			return Error{err}
		}
		if p.Routers.Engines != "" || pods.DiscoversEngineEvents() {
			p.engines = e
		}
		// kvctrl publishes events for all tiers, even those that the engine publishes too. LMCache's connector
		// announces only what its own engine has stored, and would miss prefetched chunks.
		events.HasOnGPU = e.HasOnGPU
		events.ModelOf = e.ModelOf
		p.routing.Engines = e
		finders = append(finders, e)
		p.metrics = append(p.metrics, e.Metrics())
		p.supervise("engine events", e.Serve)
	}
	if pods == nil {
		p.query = query.New(finders, nil)
		return nil
	}
	p.podMap = pods.Current
	p.query = query.New(finders, pods.Current)
	events.Map = pods
	if err := events.Validate(); err != nil {
		return Error{fmt.Errorf("kv-events-connect: %w", err)}
	}
	publisher := publish.New(events)
	p.disconnects = append(p.disconnects, publisher.DisconnectRouters)
	p.routing.Pods = pods
	p.routing.Publisher = publisher
	resync = publisher.Resync // Assigned before any engine's stream is consumed.
	p.metrics = append(p.metrics, pods.Metrics(), publisher.Metrics())
	p.supervise("pod map", pods.Serve)
	p.supervise("KV event publisher", publisher.Serve)
	task := cluster.LeaderTask{Name: "KV events for routers", Run: publisher.Lead}
	p.tasks = append(p.tasks, afterFirstContact(p.directory, events.Logger, task))
	return nil
}

// addRouteMonitor adds the checks of the routing components, which addRouters has created.
func (p *process) addRouteMonitor() error {
	p.routing.Cluster = p.node
	p.routing.Servers = p.coordinator.ServersInUse
	p.routing.StoredModels = p.coordinator.Models
	p.routing.UnknownModels = p.query.UnknownModels
	p.routeMonitor = routehealth.New(p.routing)
	p.peers[routehealth.PeerPrefix] = p.routeMonitor.PeerHandler()
	if p.routing.Pods != nil || p.routing.Engines != nil {
		p.supervise("routing checks", p.routeMonitor.Serve)
	}
	return nil
}

// enginesOf returns a function that lists the pods in the pod map that have a KV event endpoint, by pod address. It
// returns nil if there is no pod map.
func enginesOf(pods *podmap.Watcher) func() map[string]engines.Pod {
	if pods == nil {
		return nil
	}
	return func() map[string]engines.Pod {
		all := map[string]engines.Pod{}
		m := pods.Current()
		if m == nil {
			return nil
		}
		for id, s := range m.Servers {
			for _, p := range s.Pods {
				if p.VLLM != "" {
					all[p.Address] = engines.Pod{Events: p.VLLM, Replay: p.VLLMReplay, Server: id}
				}
			}
		}
		return all
	}
}

// registeredInstances returns the verified engines and MP servers for the pod map, oldest registration first.
func (p *process) registeredInstances() (all []podmap.Instance) {
	registeredAt := map[string]registry.Micros{}
	for _, w := range p.state.Registry().Workers("") {
		if _, known := registeredAt[w.Instance]; !known && !w.Unverified {
			registeredAt[w.Instance] = w.Registered
			all = append(all, podmap.Instance{ID: w.Instance, IP: strings.Trim(w.IP, "[]"), Alone: true})
		}
	}
	for _, s := range p.directory.State().Servers {
		if s.Unverified() {
			continue // The address is from a backup, and may belong to another server by now.
		}
		registeredAt[s.ID] = s.At
		all = append(all, podmap.Instance{ID: s.ID, IP: strings.Trim(s.IP, "[]"), Port: int(s.HTTPPort)})
	}
	slices.SortStableFunc(all, func(a, b podmap.Instance) int {
		return cmp.Compare(registeredAt[a.ID], registeredAt[b.ID])
	})
	return all
}

// restOptions returns the options that the REST servers of both planes have in common.
func (p *process) restOptions() rest.Options {
	return rest.Options{
		TLSCert: p.TLSCert, TLSKey: p.TLSKey, TLSClientCA: p.TLSCA, TLSServerCA: p.TLSServerCA,
		PageNames: p.Access.PageNames, MaxBody: p.MaxBody, MaxConns: p.maxConns(),
	}
}

// addController adds the controller plane, which serves engines with in-process LMCache.
func (p *process) addController() error {
	exec, err := executor.New(executor.Options{
		Log: p.node, Registry: p.state.Registry, Progress: p.state, Deadline: p.WorkerDeadline,
		Logger: p.log.Named("executor"), Panics: p.panics, RequirePlugin: p.RequireEnginePlugin,
		UnsafeCommands: p.UnsafeCommands, Clock: p.node.Clock(),
		KeysOf: func(r *registry.Registry, instance string, tokens []int64) (func(int) (registry.Key, bool), bool) {
			keys, ok := p.prompts.KeysOf(r, instance, tokens)
			return keys.Last, ok
		},
	})
	if err != nil {
		return err
	}
	var session registry.SessionID
	rand.Read(session[:])
	options := ingest.Options{
		Submitter: p.node, Leader: p.node, State: p.state, CaughtUp: p.node.CaughtUp(), Session: session,
		Host: p.Host, PullPorts: zmqPorts(p.PullPorts), ReplyPort: p.ReplyPort, HeartbeatPort: p.HeartbeatPort,
		AdvertiseHost: p.AdvertiseHost, MaxSyncs: p.MaxSyncs, Clock: p.node.Clock(), Logger: p.log.Named("ingest"),
	}
	// Without worker ports, the replica still takes part in the plane: other replicas may have them.
	listensForWorkers := len(p.PullPorts) > 0
	if listensForWorkers {
		if err := options.Validate(); err != nil {
			return Error{err}
		}
	}
	var workers *ingest.Server
	collector := reports.New(reports.Options{
		Members: p.node, Registry: p.state.Registry, IsCurrent: func() bool { return p.node.Ready() == nil },
		EventConnections: func() int { return workers.EventConnections() },
	})
	options.OnReport, options.OnSample = collector.Receive, collector.ReceiveSample
	workers = ingest.New(options)
	p.closers = append(p.closers, func() { workers.Close() })
	restOptions := p.restOptions()
	restOptions.Addr = net.JoinHostPort(p.Host, strconv.Itoa(p.Port))
	restOptions.Logger = p.log.Named("http")
	server, err := httpapi.New(httpapi.Options{
		Options:  restOptions,
		Access:   p.access,
		Pace:     p.rateLimiter,
		Node:     p.node,
		Clock:    p.node.Clock(),
		State:    p.state,
		Executor: exec,
		Pins:     exec.Pins,
		Ingest:   workers,
		Reports:  collector,
		Forget:   workers.Forget,
		Finder:   p.prompts,
		Query:    p.query,
		Planes:   &p.planes,
		Metrics:  p.metrics,
		Profiler: newProfiler(),

		WorkerDeadline:    p.WorkerDeadline,
		Environ:           os.Environ(),
		Version:           p.Version,
		EnginePortsClosed: p.Controller && !listensForWorkers,
		RequirePlugin:     p.RequireEnginePlugin,
	})
	if err != nil {
		return Error{err}
	}
	server.AddLeaderCheck(exec.Problems)
	p.closers = append(p.closers, func() { server.Close(context.Background()) })
	if p.Controller && !p.dryRun {
		if listensForWorkers {
			if err := workers.Open(); err != nil {
				return err
			}
		}
		if err := p.listen(server.Server, "rest", server.Serve); err != nil {
			return err
		}
		if at := workers.Ports(); listensForWorkers {
			p.listeners = append(p.listeners, "pull", at.Pull, "reply", at.Reply, "heartbeat", at.Heartbeat)
		}
	}
	p.serve = append(p.serve, workers.Serve)
	p.planes.AddCheck(func() []problem.Finding { return ingestProblems(workers.Stats(), time.Now()) })
	p.disconnects = append(p.disconnects, workers.DisconnectWorkers)
	p.rest = append(p.rest, server.Server)
	p.peers["/rest/"] = server.PeerHandler()
	p.peers["/ingest/"] = workers.PeerHandler()
	p.peers[reports.PeerPrefix] = collector.PeerHandler()
	p.supervise("engine reports", collector.Serve)
	p.tasks = append(p.tasks, exec.LeaderTasks()...)
	p.tasks = append(p.tasks,
		ingest.LivenessTask(ingest.LivenessOptions{
			Log: p.node, State: p.state, TakeLastSeen: workers.TakeLastSeen, PutBack: workers.PutBackLastSeen,
			HealthCheckInterval: p.HealthCheckInterval, WorkerTimeout: p.WorkerTimeout, SyncTimeout: p.SyncTimeout,
			Identify: exec.Identify, Expired: workers.CountExpired, Clock: p.node.Clock(), Logger: p.log.Named("lease"),
		}))
	return nil
}

// zmqPorts converts ports for ingest: 0 on the command line means any free port.
func zmqPorts(ports []int) []int {
	ports = slices.Clone(ports)
	for i, p := range ports {
		ports[i] = cmp.Or(p, ingest.AnyPort)
	}
	return ports
}

// NewDirectory returns a directory whose large tables are outside of Go's heap.
func NewDirectory(c coordinator.Coordinator) *directory.Directory {
	table := func() chunks.Options { return chunks.Options{Memory: hugemem.NewFineGrained()} }
	return &directory.Directory{Blend: c.Blend, BlendSize: int(c.ChunkSize), Table: table}
}

// unindexedChunkLogger returns a rate-limited function that logs that the directory has not indexed chunks with tags.
func unindexedChunkLogger(log hclog.Logger) func(*chunks.Family, string) {
	logLimit := &loglimit.Limiter{Interval: time.Minute, Max: 4}
	return func(f *chunks.Family, why string) {
		if more, due := logLimit.Due(why, time.Now()); due {
			log.Warn("cannot index chunks whose cache keys have tags; lookups will miss these chunks", "reason", why,
				"model", f.Model, "tenant", f.Salt, "tags", f.Tags.Map(), "suppressed", more)
		}
	}
}

// newCoordinatorPlane creates the coordinator plane. It must precede every component that reads token IDs.
func (p *process) newCoordinatorPlane() (err error) {
	isOther := func(url string) bool { return url != p.AdvertiseURL }
	p.coordinator, err = coordinator.New(coordinator.Options{
		Coordinator: p.Coordinator, Node: p.node, State: p.state, Directory: p.directory, DataDir: p.DataDir,
		HasPeers: slices.ContainsFunc(p.Join, isOther), Panics: p.panics, Logger: p.log,
	})
	if err != nil {
		return Error{err}
	}
	p.closers = append(p.closers, p.coordinator.Close)
	return nil
}

// addCoordinator adds the parts of the coordinator plane, which serves LMCache's MP servers.
func (p *process) addCoordinator() error {
	parts, err := p.coordinator.Assemble(api.Options{
		Options: p.restOptions(), Access: p.access, Pace: p.rateLimiter, Planes: &p.planes,
		Query: p.query, Engines: p.engines, PodMap: p.podMap, Routing: p.routeMonitor.Report,
		Metrics: p.metrics, Version: p.Version, Profiler: newProfiler(),
		RequirePlugin: p.RequireEnginePlugin,
	})
	if err != nil {
		return Error{err}
	}
	if parts.ServeREST != nil {
		if err := p.listen(parts.REST, "coordinator", parts.ServeREST); err != nil {
			return err
		}
	}
	p.rest = append(p.rest, parts.REST)
	p.serve = append(p.serve, parts.Serve...)
	p.supervise("problem checks", parts.REST.WatchProblems())
	p.tasks = append(p.tasks, parts.LeaderTasks...)
	maps.Copy(p.peers, parts.PeerHandlers)
	return nil
}
