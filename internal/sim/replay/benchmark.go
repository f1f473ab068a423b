package replay

import (
	"context"
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// Benchmark compares routing policies by replaying the same requests against identical fleets.
type Benchmark struct {
	Servers      int     // with one engine each
	Capacity     int     // of each L1, in chunks; L2 holds four times as many
	MemoryOnly   bool    // the servers have no L2
	PrefillSpeed float64 // of each engine, in tokens per second
	ReplaySpeed  float64 // of the Query policy, as a multiple of real time

	RouterRestarts int // number of evenly spaced restarts of the router
	// Rollout restarts the MP servers during the replay, unless its Interval is 0.
	Rollout RollingRestart

	Name   string   // a prefix for the server IDs and the model name that is not yet in use
	Addrs  []string // http://host:port of the replicas
	APIKey string
}

const (
	// restartDowntime is the trace time for which a restarted MP server is down.
	restartDowntime = 30 * time.Second
	// linkBytesPerSecond is the bandwidth of an MP server to its peers: 100 Gbit/s.
	linkBytesPerSecond = 100e9 / 8
	cleanupTimeout     = 30 * time.Second
)

// Validate returns an error for invalid or conflicting options. The messages name the flags of kvctrld bench trace.
func (b *Benchmark) Validate() error {
	switch r := b.Rollout; {
	case b.Servers < 1 || b.Capacity < 1:
		return errors.New("--servers and --capacity must be at least 1")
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

// RunBaselines replays the requests with the policies that do not need kvctrl. The first result is that of Oracle.
func (b *Benchmark) RunBaselines(ctx context.Context, requests []Request) ([]*Result, error) {
	var results []*Result
	for _, policy := range []Policy{Oracle{}, &RoundRobin{}, FirstBlockHash{}} {
		fleet, err := NewFleet(b.Servers, b.Capacity, b.PrefillSpeed, simserver.Options{
			ID: "baseline-", Coordinators: b.Addrs, Flush: -1, MemoryOnly: b.MemoryOnly,
		})
		if err != nil {
			return nil, err
		}
		result, err := fleet.Replay(ctx, requests, policy, func(time.Duration) error { return ctx.Err() })
		if err != nil {
			return nil, err
		}
		results = append(results, result)
	}
	return results, nil
}

// RunQuery replays the requests with the Query policy, against servers that send their cache events to kvctrl. It also
// returns the latency of the slowest query.
func (b *Benchmark) RunQuery(
	ctx context.Context, requests []Request,
) (result *Result, slowestQuery time.Duration, err error) {
	clock := NewClock(b.ReplaySpeed)
	model := b.Name + "model"
	fleet, err := NewFleet(b.Servers, b.Capacity, b.PrefillSpeed, simserver.Options{
		ID: b.Name, Model: model, Coordinators: b.Addrs, Key: b.APIKey, MemoryOnly: b.MemoryOnly,
		Link: linkBytesPerSecond, Clock: clock,
	})
	if err != nil {
		return nil, 0, err
	}
	client := &Client{Addrs: b.Addrs, APIKey: b.APIKey}
	policy := &Query{Client: client, Model: model}
	for i := range b.RouterRestarts {
		request := requests[len(requests)*(i+1)/(b.RouterRestarts+1)]
		policy.RouterRestarts = append(policy.RouterRestarts, request.Arrival)
	}
	b.Rollout.Downtime = restartDowntime
	b.Rollout.Client = client
	b.Rollout.Clock = clock

	if err := fleet.Start(ctx); err != nil {
		return nil, 0, err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
		defer cancel()
		err = errors.Join(err, fleet.Stop(), client.removeServers(ctx, fleet))
	}()
	start := clock.Now()
	result, err = fleet.Replay(ctx, requests, policy, func(arrival time.Duration) error {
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
