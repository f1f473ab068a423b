// Package routing models a fleet of MP servers behind a router, and measures the cache hit rate of routing policies.
//
// Each server has one LRU cache and one engine, which prefills prompts in the order of their arrival. Because of that
// order, a request can be applied to the cache as soon as it is routed, and Run needs no event queue. The price is that
// the KVCtrl policy learns of a chunk slightly earlier than it would from real cache events. Package replay uses the
// same Router with live replicas, and so measures what that delay costs.
//
// Everything here is deterministic.
//
// Callers: packages estimate and replay.
package routing

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// Limits of a Scenario.
const (
	MaxServers = 4096
	MaxRouters = 64
)

// Scenario is a fleet with a routing policy.
type Scenario struct {
	Policy  Policy
	Servers int
	Cache   CacheSize // of each server
	// P2P lets a server load a prefix from its peers. As in LMCache 0.5.7, it does not keep the copy.
	P2P          bool
	PrefillSpeed float64 // of each engine, in tokens per second

	Routers int // replicas of the router, which receive requests at random
	// RouterRestartInterval is the time between restarts of all router replicas, or 0 for none.
	RouterRestartInterval time.Duration
}

// Result holds the measurements of one scenario.
type Result struct {
	PromptTokens int64
	HitTokens    int64
	// Routed and Computed are the prompt tokens that each server received, and those that it had to compute.
	Routed, Computed []int64

	waits []time.Duration
}

// NewResult returns an empty result.
func NewResult(servers int) *Result {
	return &Result{Routed: make([]int64, servers), Computed: make([]int64, servers)}
}

// Add records a request. wait is the time from its arrival to the end of its prefill.
func (r *Result) Add(server, promptTokens, hitTokens int, wait time.Duration) {
	r.PromptTokens += int64(promptTokens)
	r.HitTokens += int64(hitTokens)
	r.Routed[server] += int64(promptTokens)
	r.Computed[server] += int64(promptTokens - hitTokens)
	r.waits = append(r.waits, wait)
}

// HitRate returns the fraction of prompt tokens that were cached.
func (r *Result) HitRate() float64 { return float64(r.HitTokens) / float64(max(r.PromptTokens, 1)) }

// Imbalance returns the tokens that the busiest server computed, as a multiple of the mean.
func (r *Result) Imbalance() float64 {
	return float64(slices.Max(r.Computed)) * float64(len(r.Computed)) / float64(max(r.PromptTokens-r.HitTokens, 1))
}

// Wait returns a percentile, from 0 to 100, of the time from a request's arrival to the end of its prefill.
func (r *Result) Wait(percentile int) time.Duration {
	slices.Sort(r.waits)
	return r.waits[min(len(r.waits)*percentile/100, len(r.waits)-1)]
}

// PrefillTime returns the time that an engine needs for a number of tokens.
func (s *Scenario) PrefillTime(tokens int) time.Duration {
	const longest = 24 * time.Hour // keeps the sum of many prefills from overflowing
	return time.Duration(min(float64(tokens)/s.PrefillSpeed*float64(time.Second), float64(longest)))
}

// Run replays a trace against the model.
func Run(ctx context.Context, t *trace.Trace, s Scenario) (*Result, error) {
	if s.Policy == Unlimited {
		s.Servers, s.Cache.Capacity = 1, math.MaxInt64
	}
	router, fleet := NewRouter(t, s), newCaches(t, s.Servers, s.Cache)
	result := NewResult(s.Servers)
	result.waits = make([]time.Duration, 0, len(t.Requests))
	idleAt := make([]time.Duration, s.Servers)
	cached := make([]int32, s.Servers)
	var path []trace.Segment
	for i := range t.Requests {
		if i%4096 == 0 && ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		request := &t.Requests[i]
		path = t.Path(path, request)
		if s.Policy == KVCtrl {
			fleet.match(path, cached)
		}
		server := router.Route(request, path, cached)
		hit := fleet.serve(int32(server), request.Model, path, s.P2P)
		idleAt[server] = max(idleAt[server], request.Arrival) + s.PrefillTime(int(request.Length-hit))
		result.Add(server, int(request.Length), int(hit), idleAt[server]-request.Arrival)
	}
	return result, nil
}
