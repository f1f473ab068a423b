package replay

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// Benchmark compares routing policies by replaying the same requests against identical fleets.
type Benchmark struct {
	Servers      int     // with one engine each
	Capacity     int     // of each L1, in chunks; L2 holds four times as many
	MemoryOnly   bool    // the servers have no L2
	PrefillSpeed float64 // of each engine, in tokens per second
	ReplaySpeed  float64 // of the live run, as a multiple of real time

	Routers        int // replicas of the router
	RouterRestarts int // number of evenly spaced restarts of the router
	// Rollout restarts the MP servers during the replay, unless its Interval is 0.
	Rollout RollingRestart

	Name   string   // a prefix for the server IDs and the model name that is not yet in use
	Addrs  []string // http(s)://host:port of the replicas
	APIKey string
	TLS    *tls.Config // for https; nil trusts the system's CAs
}

const (
	// restartDowntime is the trace time for which a restarted MP server is down.
	restartDowntime = 30 * time.Second
	// linkBytesPerSecond is the bandwidth of an MP server to its peers: 100 Gbit/s.
	linkBytesPerSecond = 100e9 / 8
	// setupTimeout limits the registration of the servers, and their removal.
	setupTimeout = 30 * time.Second
	// l2Factor is the capacity of a simulated server's L2, as a multiple of its L1.
	l2Factor = 4
)

// Validate returns an error for invalid or conflicting options. The messages name the flags of kvctrld bench trace.
func (b *Benchmark) Validate() error {
	switch r := b.Rollout; {
	case b.Servers < 1 || b.Capacity < 1:
		return errors.New("--servers and --capacity must be at least 1")
	case b.Routers < 1 || b.Routers > routing.MaxRouters:
		return fmt.Errorf("--routers is %d, want 1 to %d", b.Routers, routing.MaxRouters)
	case b.PrefillSpeed <= 0 || b.ReplaySpeed <= 0:
		return errors.New("--compute and --speed must be greater than 0")
	case r.Interval < 0 || r.Interval > 0 && b.Servers < 2:
		return errors.New("--restart-every needs a positive duration and at least two servers")
	case r.Interval > 0 && !b.MemoryOnly:
		return errors.New("--restart-every needs --memory-only, because simulated disks do not survive a restart")
	case (r.Drain || r.Warm) && r.Interval == 0:
		return errors.New("--drain and --warm need --restart-every")
	}
	return nil
}

// CheckTrace returns an error if the simulated servers cannot replay a trace, because it has another chunk size.
func CheckTrace(t *trace.Trace) error {
	for _, model := range t.Models {
		if model.ChunkSize != trace.DefaultChunkSize {
			return fmt.Errorf("model %q has chunks of %d tokens, but bench trace supports only %d; "+
				"use kvctrld estimate instead", model.Name, model.ChunkSize, trace.DefaultChunkSize)
		}
	}
	return nil
}

// Baseline is the result of a policy in the model of package routing.
type Baseline struct {
	*routing.Result
	Policy                  routing.Policy
	Routers, RouterRestarts int
}

// RunBaselines runs the policies against the model of the same fleet. The first result is that of routing.KVCtrl, which
// has perfect knowledge there. The router's own history is also measured with other typical setups.
func (b *Benchmark) RunBaselines(ctx context.Context, t *trace.Trace) ([]Baseline, error) {
	const severalRouters, severalRestarts = 3, 3
	var baselines []Baseline
	for _, policy := range []routing.Policy{
		routing.KVCtrl, routing.RoundRobin, routing.SessionAffinity, routing.RouterHistory,
	} {
		baselines = append(baselines, Baseline{Policy: policy, Routers: b.Routers, RouterRestarts: b.RouterRestarts})
	}
	for _, other := range []Baseline{
		{Policy: routing.RouterHistory, Routers: 1},
		{Policy: routing.RouterHistory, Routers: 1, RouterRestarts: severalRestarts},
		{Policy: routing.RouterHistory, Routers: severalRouters},
	} {
		if !slices.Contains(baselines, other) {
			baselines = append(baselines, other)
		}
	}
	for i := range baselines {
		var err error
		if baselines[i].Result, err = routing.Run(ctx, t, b.scenario(t, baselines[i])); err != nil {
			return nil, err
		}
	}
	return baselines, nil
}

func (b *Benchmark) scenario(t *trace.Trace, run Baseline) routing.Scenario {
	l1Tokens := int64(b.Capacity) * trace.DefaultChunkSize
	// L2 contains all of L1, and evicts only what exceeds its capacity.
	cache := routing.CacheSize{Capacity: l2Factor * l1Tokens, Watermark: 1}
	if b.MemoryOnly {
		cache = routing.CacheSize{
			Capacity: l1Tokens, Watermark: routing.DefaultWatermark, EvictionRatio: routing.DefaultEvictionRatio,
		}
	}
	s := routing.Scenario{
		Policy: run.Policy, Servers: b.Servers, Cache: cache, PrefillSpeed: b.PrefillSpeed, Routers: run.Routers,
	}
	if run.RouterRestarts > 0 {
		s.RouterRestartInterval = t.Duration()/time.Duration(run.RouterRestarts+1) + 1
	}
	return s
}

// RunQuery replays a trace with a router that asks kvctrl, against servers that send their cache events to kvctrl. It
// calls progress with the fraction of the requests that it has routed, and also returns the latency of the slowest
// query.
func (b *Benchmark) RunQuery(
	ctx context.Context, t *trace.Trace, progress func(float64),
) (result *Result, slowestQuery time.Duration, err error) {
	clock := NewClock(b.ReplaySpeed)
	model := b.Name + "model"
	fleet, err := NewFleet(b.Servers, b.Capacity, b.PrefillSpeed, simserver.Options{
		ID: b.Name, Model: model, Coordinators: b.Addrs, Key: b.APIKey, TLS: b.TLS, MemoryOnly: b.MemoryOnly,
		Link: linkBytesPerSecond, Clock: clock,
	})
	if err != nil {
		return nil, 0, err
	}
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: b.TLS} // HTTP/1.1, like routers
	defer transport.CloseIdleConnections()
	client := &Client{Addrs: b.Addrs, APIKey: b.APIKey, http: http.Client{Transport: transport}}
	b.Rollout.Downtime = restartDowntime
	b.Rollout.Client = client
	b.Rollout.Clock = clock

	startCtx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	if err := fleet.Start(startCtx); err != nil {
		return nil, 0, fmt.Errorf("register the simulated MP servers: %w", err)
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), setupTimeout)
		defer cancel()
		err = errors.Join(err, fleet.Stop(), client.removeServers(ctx, fleet))
	}()
	start := clock.Now()
	scenario := b.scenario(t, Baseline{Policy: routing.KVCtrl, Routers: b.Routers, RouterRestarts: b.RouterRestarts})
	index := &Query{Client: client, Model: model}
	routed := 0
	result, err = fleet.Replay(ctx, t, scenario, index, func(arrival time.Duration) error {
		progress(float64(routed) / float64(len(t.Requests)))
		routed++
		if !clock.WaitOrRewind(ctx, start.Add(arrival)) {
			return context.Cause(ctx)
		}
		if b.Rollout.Interval == 0 {
			return nil
		}
		return b.Rollout.Advance(ctx, fleet, arrival)
	})
	return result, client.slowestQuery, err
}
