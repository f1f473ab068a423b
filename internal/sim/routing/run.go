// Package routing models a fleet of MP servers behind a router, and measures the cache hit rate of routing policies.
//
// Each server has an L1, optionally an L2, and one engine, which prefills prompts in the order of their arrival.
// Because of that order, a request can be applied to the caches as soon as it is routed, before its prefill has ended.
// The price is that the KVCtrl policy learns of a chunk slightly earlier than it would from real cache events. Package
// replay uses the same Router with live replicas, and so measures what that delay costs. Its clients do not wait for
// responses, so the two are comparable only if the fleet is not overloaded.
//
// Everything here is deterministic.
package routing

import (
	"cmp"
	"context"
	"math"
	"math/rand/v2"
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
	Cache   CacheSize // the L1 of each server
	// L2Capacity is the size of each server's L2 in the unit of Cache, or 0 for none. With SharedL2, it is the size of
	// one store for all servers. A server keeps what it reads from L2 in L1.
	L2Capacity int64
	SharedL2   bool
	// P2P lets a server load a prefix from its peers. As in LMCache 0.5.7, it does not keep the copy.
	P2P bool
	// The speeds of each server, in tokens per second. The transfer speeds have defaults.
	PrefillSpeed, L2Speed, P2PSpeed float64

	// WarmUp is the beginning of the trace that the result leaves out.
	WarmUp time.Duration
	// Rollout replaces each server once, at even intervals after the warm-up. It gets a new address and an empty L1,
	// and keeps its L2.
	Rollout bool

	Routers int // replicas of the router, which receive requests at random
	// RouterRestartInterval is the time between restarts of all router replicas, or 0 for none.
	RouterRestartInterval time.Duration
}

func (s *Scenario) hasLocalL2() bool { return s.L2Capacity > 0 && !s.SharedL2 }

// l2Size describes an L2, which evicts only what exceeds its capacity.
func (s *Scenario) l2Size() CacheSize {
	return CacheSize{Capacity: s.L2Capacity, ChunkBytes: s.Cache.ChunkBytes, Watermark: 1}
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
	return nthSmallest(r.waits, min(len(r.waits)*percentile/100, len(r.waits)-1))
}

// nthSmallest returns what values[n] would be after sorting, in linear time. It reorders values.
func nthSmallest(values []time.Duration, n int) time.Duration {
	var random rand.PCG
	for {
		pivot := values[random.Uint64()%uint64(len(values))]
		less, greater := 0, len(values) // At the end, values[less:greater] equal the pivot.
		for i := 0; i < greater; {
			switch {
			case values[i] < pivot:
				values[i], values[less] = values[less], values[i]
				less++
				i++
			case values[i] > pivot:
				greater--
				values[i], values[greater] = values[greater], values[i]
			default:
				i++
			}
		}
		switch {
		case n < less:
			values = values[:less]
		case n >= greater:
			values = values[greater:]
			n -= greater
		default:
			return pivot
		}
	}
}

// Run replays a trace against the model.
func Run(ctx context.Context, t *trace.Trace, s Scenario) (*Result, error) {
	if s.Policy == Unlimited {
		s.Servers = 1
		s.Cache.Capacity = math.MaxInt64
		s.L2Capacity = 0
		s.Rollout = false
		s.PrefillSpeed = math.Inf(1)
	}
	s.L2Speed = cmp.Or(s.L2Speed, DefaultL2Speedup*s.PrefillSpeed)
	s.P2PSpeed = cmp.Or(s.P2PSpeed, DefaultP2PSpeedup*s.PrefillSpeed)
	router := NewRouter(t, s)
	fleet := newFleet(t, &s)
	result := NewResult(s.Servers)
	result.waits = make([]time.Duration, 0, len(t.Requests))
	cached := make([]int32, s.Servers)
	rolloutStep := (t.Duration() - s.WarmUp) / time.Duration(s.Servers)
	replaced := 0
	var path []trace.Segment
	schedule := newSchedule(t)
	request := new(trace.Request)
	for i := range t.Requests {
		if i%4096 == 0 && ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		recorded, sentAt := schedule.next()
		*request = *recorded
		request.Arrival = sentAt

		// The model stores a turn when it is routed, so a long queue may have evicted it since. If this turn has been
		// waiting for the previous one, that one has only just been computed, so it is stored again.
		previous := &schedule.latest[recorded.Session]
		if previous.isWaiting && uint64(previous.address) == router.addresses[previous.server] {
			path = t.Path(path, previous.recorded)
			fleet.l1.serve(int32(previous.server), previous.recorded.Model, path, s.P2P)
		}

		// Replace the servers whose time in the rollout has come.
		for s.Rollout && replaced < s.Servers && request.Arrival >= s.WarmUp+time.Duration(replaced)*rolloutStep {
			fleet.l1.empty(replaced)
			router.replace(replaced)
			replaced++
		}

		path = t.Path(path, request)
		if s.Policy == KVCtrl || s.Policy == KVAware {
			fleet.match(path, cached)
		}
		server := router.Route(request, path, cached)
		hit, wait := fleet.serve(server, request, path)
		if router.vllmRouter != nil {
			router.vllmRouter.started(openRequest{request.Arrival + wait, request.Length - cached[server]})
		}
		schedule.served(turn{
			recorded: recorded, readyAt: sentAt + wait + thinkTime,
			server: uint16(server), address: uint16(router.addresses[server]),
		}, sentAt)
		if recorded.Arrival >= s.WarmUp {
			result.Add(server, int(request.Length), int(hit), wait)
		}
	}
	return result, nil
}
