package reports

import (
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// Options are the dependencies of a Collector. All are required.
type Options struct {
	Members  leaderrpc.Members
	Registry func() *registry.Registry
	// IsCurrent reports whether this replica has a leader, and keeps up with it.
	IsCurrent func() bool
	// EventConnections returns the number of workers that are connected to this replica's ports for cache events.
	EventConnections func() int
}

// Collector holds one replica's view of the engines' reports. Every replica runs Serve, and registers PeerHandler.
//
// Concurrency: all methods may be called from any goroutine.
type Collector struct {
	opts   Options
	outbox leaderrpc.Buffer[runID, pluginwire.Report] // for the other replicas

	mu      sync.Mutex
	origin  time.Time // time 0 of the ledger
	ledger  *ledger
	watches map[registry.WorkerRef]*watch
	// unconnectedSince is zero unless no replica has a connection for cache events.
	unconnectedSince time.Time
}

// New returns a Collector without reports.
func New(o Options) *Collector {
	c := &Collector{opts: o, origin: time.Now(), ledger: newLedger(), watches: map[registry.WorkerRef]*watch{}}
	c.outbox.Merge = func(a, b pluginwire.Report) pluginwire.Report {
		if a.UptimeMs > b.UptimeMs {
			return a
		}
		return b
	}
	return c
}

// Receive takes a report that a registered worker has sent to this replica.
func (c *Collector) Receive(worker registry.WorkerRef, report pluginwire.Report) {
	c.outbox.Add(runID{worker, report.Run}, report)
	c.enter([]envelope{{worker, report}})
}

// enter adds reports to the ledger and the watches.
func (c *Collector) enter(reports []envelope) {
	reg, isCurrent := c.opts.Registry(), c.opts.IsCurrent()
	for _, e := range reports {
		info, isRegistered := reg.Worker(e.Worker)
		c.lock()
		c.ledger.enter(e.Worker, e.Report)
		if isRegistered {
			c.watches[e.Worker] = c.watches[e.Worker].observe(e.Report, info, isCurrent, time.Now())
		}
		c.mu.Unlock()
	}
}

// lock locks mu, and sets the ledger's time.
func (c *Collector) lock() {
	c.mu.Lock()
	c.ledger.Now = time.Since(c.origin)
}

// expire drops what is too old.
func (c *Collector) expire() {
	c.lock()
	defer c.mu.Unlock()
	c.ledger.advance(c.ledger.Now)
	maps.DeleteFunc(c.watches, func(_ registry.WorkerRef, w *watch) bool { return time.Since(w.heard) > retention })
}

// Fleet returns the figures of all engines, and how many of the registered ones they cover.
func (c *Collector) Fleet(registered []registry.InstanceInfo) hitrate.EngineReport {
	c.lock()
	defer c.mu.Unlock()
	report := hitrate.EngineReport{EngineFigures: c.ledger.Fleet.figures(c.ledger.Now),
		WindowSeconds: int(hitrate.Window.Seconds())}
	for _, e := range registered {
		if c.ledger.measures(e.Instance) {
			report.Measured++
		} else {
			report.Unknown++
		}
	}
	return report
}

// LastMinute returns the fleet's rates for charts, which need a shorter period than hitrate.Window.
func (c *Collector) LastMinute() hitrate.EngineRates {
	c.lock()
	defer c.mu.Unlock()
	return tokensOf(c.ledger.Fleet.sum(c.ledger.Now, time.Minute)).Rates()
}

// Engine returns the figures of one engine, or nil if they are unknown.
func (c *Collector) Engine(instance string) *hitrate.EngineFigures {
	c.lock()
	defer c.mu.Unlock()
	return c.ledger.engineFigures(instance)
}

// Drop returns nil unless the fleet's hit rate has dropped within the last hour.
func (c *Collector) Drop(registered []registry.InstanceInfo) *Drop {
	running := make(map[string]bool, len(registered))
	for _, e := range registered {
		for _, w := range e.Workers {
			running[e.Instance] = running[e.Instance] || w.Liveness == registry.Alive
		}
	}
	c.lock()
	defer c.mu.Unlock()
	return c.ledger.findDrop(func(instance string) bool { return running[instance] })
}

// Worker returns what a worker's reports show, or false if it has sent none since it registered.
func (c *Collector) Worker(info registry.WorkerInfo) (Worker, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := c.watches[info.WorkerRef]
	if w == nil || w.registered != info.Registered {
		return Worker{}, false
	}
	return w.worker(info), true
}

// LastDisk returns the disk in a worker's last report, even if it has been removed since. It returns false if the
// worker has sent no report recently.
func (c *Collector) LastDisk(worker registry.WorkerRef) (*pluginwire.Disk, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w := c.watches[worker]; w != nil {
		return w.report.Disk, true
	}
	return nil, false
}

// Unconnected returns for how long no replica has had a connection for cache events, although workers are registered.
func (c *Collector) Unconnected() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.unconnectedSince.IsZero() {
		return 0
	}
	return time.Since(c.unconnectedSince)
}
