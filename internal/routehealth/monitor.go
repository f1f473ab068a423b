// Package routehealth checks the path from the caches to the routers: the pod map, the KV events that kvctrl receives
// from vLLM engines, and the KV events that kvctrl publishes. It reports what is broken as problems and notices for
// kvctrld status, and as metrics.
//
// Callers: cmd/kvctrld/internal/app.
package routehealth

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/internal/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/routers/engines"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/publish"
)

const (
	checkInterval = 2 * time.Second
	// gracePeriod is how long a condition that a restart or a failover also causes stays a notice. It covers the
	// longest reconnect backoff, and the 5 s for which llm-d closes its socket after a publisher disconnects.
	gracePeriod = 10 * time.Second
	// probeGracePeriod replaces gracePeriod for a condition that depends on a server's status, a minute old at worst.
	probeGracePeriod = 2 * time.Minute
)

// Server is a registered MP server.
type Server struct {
	ID string
	// InUse is true if the server holds chunks in L1 and is not known to be without engines.
	InUse bool
	// NoEngines is true if the server reports that no engine is connected to it, and is not draining.
	NoEngines bool
	// Activity changes whenever the server stores or reads chunks.
	Activity uint64
}

// Options configure a Monitor. Cluster and the functions are required if Pods is set.
type Options struct {
	// Pods and Publisher are nil without a pod map.
	Pods      *podmap.Watcher
	Publisher *publish.Publisher
	// Engines is nil if the replica subscribes to no engine's KV events.
	Engines *engines.Engines
	Cluster leaderrpc.Members
	Servers func() []Server
	// StoredModels returns the names under which MP servers store chunks, and UnknownModels the names in recent
	// lookups that match none of them.
	StoredModels, UnknownModels func() []string
}

// Monitor tracks the health of the routing path.
//
// Concurrency: all methods may be called from any goroutine. Serve must be called only once.
type Monitor struct {
	opts Options

	mu         sync.Mutex
	peers      peerRouters // from the last poll
	firstSeen  map[conditionKey]time.Time
	podHistory map[string]podHistory // by server ID
}

type conditionKey struct{ code, name string }

// New returns a Monitor. Serve must run for it to see other replicas and to tell how long a condition has lasted.
func New(o Options) *Monitor { return &Monitor{opts: o} }

// Serve checks the routing path periodically until ctx ends.
func (m *Monitor) Serve(ctx context.Context) error {
	for backoff.Sleep(ctx, checkInterval) {
		if m.opts.Publisher != nil && m.localRouters().Publishes {
			peers := pollPeers(ctx, m.opts.Cluster)
			m.mu.Lock()
			m.peers = peers
			m.mu.Unlock()
		}
		m.Report()
	}
	return nil
}

// Report returns the current health.
func (m *Monitor) Report() replica.RoutingReport {
	m.mu.Lock()
	defer m.mu.Unlock()
	current := m.observe()
	return replica.RoutingReport{
		Summary:  current.summary(),
		Engines:  current.vllmEngines(),
		Findings: m.classify(current.conditions(), time.Now()),
	}
}

// observe collects the state of all components. The caller holds mu.
func (m *Monitor) observe() *observation {
	o := &observation{peers: m.peers}
	if m.opts.Pods != nil {
		o.podStatus = new(m.opts.Pods.Status())
		o.podMap = m.opts.Pods.Current()
		o.servers = m.opts.Servers()
		o.departed = m.trackDepartures(o.podMap, o.servers, time.Now())
		o.storedModels = slices.Sorted(slices.Values(m.opts.StoredModels()))
		o.unknownModels = m.opts.UnknownModels()
	}
	if m.opts.Publisher != nil {
		o.routers = m.localRouters()
		o.listenErrors = m.opts.Publisher.Health().ListenErrors
		o.misalignedChunks = m.opts.Publisher.Status().Odd
	}
	if m.opts.Engines != nil {
		o.sources = m.opts.Engines.Sources()
		o.engineFileError = m.opts.Engines.FileError()
		o.engineBlocks = m.opts.Engines.Stats().Blocks
	}
	return o
}

// classify turns conditions into problems and notices, and records when each was first seen. The caller holds mu.
func (m *Monitor) classify(conditions []condition, now time.Time) []replica.Finding {
	firstSeen := map[conditionKey]time.Time{}
	findings := make([]replica.Finding, 0, len(conditions))
	for _, c := range conditions {
		urgent := c.severity == problem
		if c.severity == problemIfLasting {
			key := conditionKey{code: c.Code, name: c.name}
			since, seen := m.firstSeen[key]
			if !seen {
				since = now
			}
			firstSeen[key] = since
			urgent = now.Sub(since) >= cmp.Or(c.grace, gracePeriod)
		}
		findings = append(findings, replica.Finding{
			Problem: replica.Problem{Reason: c.Reason, Urgent: urgent},
			Kind:    c.kind,
			Name:    c.name,
		})
	}
	m.firstSeen = firstSeen
	return findings
}

// Metrics returns the collector of kvctrl_routing_problems.
func (m *Monitor) Metrics() prometheus.Collector {
	return scrape.New(m.Report, []scrape.Family[replica.RoutingReport]{{
		Name: "kvctrl_routing_problems",
		Help: "Number of problems with the pod map, with the KV events of vLLM engines and with the KV events for " +
			"routers, by the problem code that kvctrld status --json shows. Notices are not counted.",
		Kind:   scrape.Gauge,
		Labels: []string{"code"},
		Values: func(report replica.RoutingReport, emit func(float64, ...string)) {
			counts := map[string]int{}
			for _, f := range report.Findings {
				if f.Urgent {
					counts[f.Code]++
				}
			}
			for _, code := range problemCodes {
				emit(float64(counts[code]), code)
			}
		},
	}})
}
