// Package routehealth checks the path from the caches to the routers: the pod map, the KV events that kvctrl receives
// from vLLM engines, and the KV events that kvctrl publishes. It reports what is broken as problems and notices.
package routehealth

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/routers/engines"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/routers/publish"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const checkInterval = 2 * time.Second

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
	// StoredModels returns the names under which MP servers store chunks, or will once their engines get requests.
	// UnknownModels returns the names in recent lookups that match no stored chunks.
	StoredModels, UnknownModels func() []string
}

// Monitor tracks the health of the routing path.
//
// Concurrency: all methods may be called from any goroutine. Serve must be called only once.
type Monitor struct {
	opts Options

	mu         sync.Mutex
	peers      peerRouters           // from the last poll
	podHistory map[string]podHistory // by server ID
}

// New returns a Monitor. Serve must run for it to see other replicas and to notice pods that leave.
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
		Findings: current.findings(),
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
		o.storedModels = slices.Compact(slices.Sorted(slices.Values(m.opts.StoredModels())))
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
