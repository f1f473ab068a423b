package reports

import (
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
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
	opts     Options
	id       uint64                                     // identifies this process to other replicas
	outbox   leaderrpc.Buffer[runID, pluginwire.Report] // for the other replicas
	comparer comparer
	isAlone  atomic.Bool // the cluster has no other replica
	copies   copies

	mu      sync.Mutex
	origin  time.Time // time 0 of the ledger
	ledger  *ledger
	watches map[registry.WorkerRef]*watch
	// unconnectedSince is zero unless no replica has a connection for cache events.
	unconnectedSince time.Time
}

// New returns a Collector without reports.
func New(o Options) *Collector {
	c := &Collector{opts: o, id: rand.Uint64(), origin: time.Now(), ledger: newLedger(),
		watches: map[registry.WorkerRef]*watch{}}
	c.comparer.engines = map[string]*comparedEngine{}
	c.copies.byRequester = map[uint64]*ledgerCopy{}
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
	c.outbox.Add(runID{WorkerRef: worker, Run: report.Run}, report)
	reports := []envelope{{worker, report}}
	c.observe(reports)
	if c.isAlone.Load() { // It need not wait for passOn.
		c.enterTallies(c.comparer.peek(worker.Instance))
		c.enterReports(reports)
	}
}

// ReceiveSample takes some of the chunks that an engine has just computed. It does not keep the slice.
func (c *Collector) ReceiveSample(instance string, sample []pluginwire.SampledChunk) {
	c.comparer.compare(c.opts.Registry(), instance, sample)
}

// observe passes reports to the watches and the comparer.
func (c *Collector) observe(reports []envelope) {
	reg, isCurrent := c.opts.Registry(), c.opts.IsCurrent()
	for _, e := range reports {
		info, isRegistered := reg.Worker(e.Worker)
		if !isRegistered {
			continue
		}
		c.lock()
		c.watches[e.Worker] = c.watches[e.Worker].observe(e.Report, info, isCurrent, time.Now())
		isNew := c.ledger.isNew(c.ledger.Now - uptimeOf(e.Report))
		c.mu.Unlock()
		if e.Report.Usage != nil {
			c.comparer.learn(e.Worker.Instance, e.Report, isNew)
		}
	}
}

func (c *Collector) enterReports(reports []envelope) {
	c.lock()
	defer c.mu.Unlock()
	for _, e := range reports {
		if r, hasUsage := readingOf(e); hasUsage {
			c.ledger.enter(r)
		}
	}
}

func (c *Collector) enterTallies(tallies []reading) {
	c.lock()
	defer c.mu.Unlock()
	for _, r := range tallies {
		c.ledger.enter(r)
	}
}

// lock locks mu, and sets the ledger's time.
func (c *Collector) lock() {
	c.mu.Lock()
	c.ledger.Now = time.Since(c.origin)
}

// expire drops what is too old.
func (c *Collector) expire() {
	c.copies.expire()
	c.lock()
	defer c.mu.Unlock()
	c.ledger.advance(c.ledger.Now)
	maps.DeleteFunc(c.watches, func(_ registry.WorkerRef, w *watch) bool { return time.Since(w.heard) > retention })
}

// HasTotals is false from the start of the replica until it has taken over the totals of the others. Its own must not
// be shown until then, because they are about to jump.
func (c *Collector) HasTotals() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ledger.IsSettled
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
	return c.ledger.Fleet.sum(c.ledger.Now, time.Minute).tokens().Rates()
}

// Engine returns the figures of one engine, or nil if they are unknown.
func (c *Collector) Engine(instance string) *hitrate.EngineFigures {
	c.lock()
	defer c.mu.Unlock()
	return c.ledger.engineFigures(instance)
}

// Drop returns nil unless the fleet's hit rate has dropped within the last hour.
func (c *Collector) Drop(registered []registry.InstanceInfo) *hitrate.Drop {
	running := make(map[string]bool, len(registered))
	for _, e := range registered {
		if slices.ContainsFunc(e.Workers, func(w registry.WorkerInfo) bool { return w.Liveness == registry.Alive }) {
			running[e.Instance] = true
		}
	}
	c.lock()
	drop := c.ledger.findDrop(func(instance string) bool { return running[instance] })
	c.mu.Unlock()
	if drop != nil && drop.Cause == hitrate.NewPrompts && len(running) > 1 {
		// An engine of unknown kind may hold the prompts.
		drop.MayBeRouting = drop.MayBeRouting || slices.ContainsFunc(registered, func(e registry.InstanceInfo) bool {
			return running[e.Instance] && e.Keys > 0 && c.comparer.kindOf(e.Instance) == ""
		})
	}
	return drop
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
