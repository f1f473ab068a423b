package engines

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// reconcileInterval is the interval at which Serve polls the file and service discovery.
const reconcileInterval = time.Second

// pod is the subscription state of one engine.
//
// Concurrency: address, streams and stop are immutable. index.mu guards the other fields.
type pod struct {
	Pod               // the engine's configuration
	address string    // HOST:PORT, as routers know the engine
	streams []*stream // one per data-parallel rank, in rank order
	stop    func()    // cancels the streams and waits for their goroutines

	// firstRank is the data-parallel rank of streams[0].
	firstRank int
	// model is the model name from the configuration or else from the event topic, or "" while it is unknown.
	model string
	// publishedTiers is the set of tiers for which the engine has published blocks that routers can use.
	publishedTiers routers.Tiers
}

// mayRunModel reports whether the engine runs the given model, or runs a model whose name is unknown.
func (p *pod) mayRunModel(model string) bool { return p.model == "" || p.model == model }

// updateFirstRank derives p.firstRank from batchRank, the rank in a batch that was received for cache c. The first rank
// is not 0 if the ranks of a data-parallel engine are spread over several pods.
func (p *pod) updateFirstRank(c *rankCache, batchRank int64) {
	i := slices.IndexFunc(p.streams, func(s *stream) bool { return s.cache == c })
	if i >= 0 && batchRank >= int64(i) {
		p.firstRank = int(batchRank) - i
	}
}

// discoveredPod is an engine that service discovery has reported.
type discoveredPod struct {
	config   Pod
	lastSeen time.Time
}

// Serve subscribes to the engines from Options.File and Options.Pods, and keeps the subscriptions in line with both
// until ctx ends. It then closes all subscriptions and returns nil.
func (e *Engines) Serve(ctx context.Context) error {
	ticker := time.NewTicker(reconcileInterval)
	defer ticker.Stop()
	defer e.reconcile(ctx, nil)
	recent := map[string]discoveredPod{} // by address
	for {
		now := time.Now()
		discovered := e.discover()
		for address, config := range discovered {
			recent[address] = discoveredPod{config: config, lastSeen: now}
		}
		// A pod that is briefly not ready keeps its subscription and its blocks.
		maps.DeleteFunc(recent, func(_ string, p discoveredPod) bool { return now.Sub(p.lastSeen) > absenceTimeout })

		desired := make(map[string]Pod, len(recent))
		for address, p := range recent {
			desired[address] = p.config
		}
		var listed map[string]Pod
		if e.file != nil {
			listed = e.file.Get()
		}
		maps.Copy(desired, listed)
		e.setDeparting(desired, discovered, listed)
		e.reconcile(ctx, desired)

		select {
		case <-ticker.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// setDeparting records the engines that still have a subscription, although neither discovery nor the file lists them.
func (e *Engines) setDeparting(subscribed, discovered, listed map[string]Pod) {
	departing := map[string]bool{}
	for address := range subscribed {
		_, isDiscovered := discovered[address]
		_, isListed := listed[address]
		if !isDiscovered && !isListed {
			departing[address] = true
		}
	}
	e.index.mu.Lock()
	defer e.index.mu.Unlock()
	e.departing = departing
}

// reconcile starts and stops subscriptions until they match desired, which maps addresses to configurations. A pod
// whose configuration has changed is subscribed again from scratch, unless only its MP server's ID has changed.
func (e *Engines) reconcile(ctx context.Context, desired map[string]Pod) {
	e.index.mu.RLock()
	running := maps.Clone(e.pods)
	e.index.mu.RUnlock()

	for address, p := range running {
		config, isDesired := desired[address]
		switch {
		case isDesired && config == p.Pod:
			// The subscription is up to date.
		case isDesired && config.equalExceptServer(p.Pod):
			e.index.mu.Lock()
			p.Server = config.Server
			e.index.mu.Unlock()
		default:
			e.unsubscribe(p)
		}
	}
	for address, config := range desired {
		if p := running[address]; p == nil || p.Pod != config {
			e.subscribe(ctx, address, config)
		}
	}
}

// subscribe adds a pod and starts one stream per rank. The streams run until unsubscribe is called or ctx ends.
func (e *Engines) subscribe(ctx context.Context, address string, config Pod) {
	p := &pod{Pod: config, address: address, model: config.Model}
	for rank := range config.numRanks() {
		s := &stream{
			transport:     e.transport,
			index:         e.index,
			log:           e.log.With("pod", address, "rank", rank),
			cache:         e.index.addCache(p),
			requestResync: func() { e.requestResync(address) },
			modelLearned:  e.modelLearned,
		}
		// parsePod has validated the endpoints of the file.
		s.eventsAddress, _ = rankAddress(config.Events, rank)
		if config.Replay != "" {
			s.replayAddress, _ = rankAddress(config.Replay, rank)
		}
		p.streams = append(p.streams, s)
	}

	var wg panics.Group
	ctx = wg.Attach(ctx)
	for _, s := range p.streams {
		wg.Go(func() { s.run(ctx) })
	}
	p.stop = wg.Stop

	e.index.mu.Lock()
	e.pods[address] = p
	e.index.mu.Unlock()
	if config.Model != "" {
		e.modelLearned()
	}
}

// unsubscribe stops a pod's streams, and removes the pod and its blocks from the index.
func (e *Engines) unsubscribe(p *pod) {
	p.stop()
	e.index.mu.Lock()
	delete(e.pods, p.address)
	e.index.mu.Unlock()
	e.requestResync(p.address)
}
