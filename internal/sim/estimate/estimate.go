// Package estimate answers whether kvctrl would raise a fleet's cache hit rate. It runs recorded traffic through the
// model of package routing with each policy, with other numbers of router replicas, and with other cache sizes.
//
// Callers: kvctrld estimate.
package estimate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// Defaults for what neither the user nor the input states.
const (
	DefaultServers        = 8
	DefaultCapacityTokens = 4_096_000
	MinPrefillSpeed       = 20_000
)

// maxParallelRuns bounds the memory: each run has its own caches.
const maxParallelRuns = 4

// curveFactors are the cache sizes of Report.Curve, as multiples of the configured one.
var curveFactors = []float64{0.125, 0.25, 0.5, 1, 2, 4}

// Options describe the fleet. The messages of Validate name the flags of kvctrld estimate.
type Options struct {
	Servers               int // 0 to derive it from the logs
	Routers               int
	RouterRestartInterval time.Duration
	P2P                   bool
	PrefillSpeed          float64 // in tokens per second; 0 to derive it from the traffic

	// At most one of the capacities is set.
	CapacityBytes, CapacityTokens int64
	ChunkBytes                    int64 // of all ranks together; 0 to take it from the log
	Ranks                         int
	Watermark, EvictionRatio      float64
}

// Validate returns an error for invalid or conflicting options.
func (o *Options) Validate() error {
	const maxCapacity, maxChunkBytes, maxRanks = 1 << 58, 1 << 40, 1024
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(o.Servers >= 0 && o.Servers <= routing.MaxServers,
		"--servers is %d, want 1 to %d", o.Servers, routing.MaxServers)
	check(o.Routers >= 1 && o.Routers <= routing.MaxRouters,
		"--routers is %d, want 1 to %d", o.Routers, routing.MaxRouters)
	check(o.Ranks >= 1 && o.Ranks <= maxRanks, "--ranks is %d, want 1 to %d", o.Ranks, maxRanks)
	check(o.RouterRestartInterval >= 0, "--router-restart-every must not be negative")
	check(o.PrefillSpeed == 0 || o.PrefillSpeed >= 1 && !math.IsInf(o.PrefillSpeed, 0),
		"--compute is %v, want at least 1 token per second", o.PrefillSpeed)
	check(o.CapacityBytes == 0 || o.CapacityTokens == 0, "set either --capacity or --capacity-tokens, not both")
	check(min(o.CapacityBytes, o.CapacityTokens) >= 0 && max(o.CapacityBytes, o.CapacityTokens) <= maxCapacity,
		"the capacity is negative or too large")
	check(o.ChunkBytes >= 0 && o.ChunkBytes <= maxChunkBytes, "--chunk-bytes is negative or too large")
	check(o.Watermark > 0 && o.Watermark <= 1,
		"--eviction-trigger-watermark is %v, want more than 0 and at most 1", o.Watermark)
	check(o.EvictionRatio >= 0 && o.EvictionRatio <= 1, "--eviction-ratio is %v, want 0 to 1", o.EvictionRatio)
	return errors.Join(errs...)
}

// ByPolicy has one figure for each routing policy.
type ByPolicy map[routing.Policy]float64

// Report is the result of an estimate, and the JSON output of kvctrld estimate. Hit rates are fractions of Tokens.
type Report struct {
	Requests        int     `json:"requests"`
	Tokens          int64   `json:"tokens"`
	Conversations   int     `json:"conversations"`
	Models          int     `json:"models"`
	DurationSeconds float64 `json:"duration_seconds"`

	Servers int `json:"servers"`
	Setup
	Capacity
	PrefillSpeed float64 `json:"prefill_tokens_per_second"`

	// Policies lists the keys of HitRates in the order for tables.
	Policies []routing.Policy `json:"-"`
	HitRates ByPolicy         `json:"hit_rates"`
	// LoadImbalance is the tokens that the busiest server computes, as a multiple of the mean.
	LoadImbalance ByPolicy `json:"load_imbalance"`
	// WaitP90 is the 90th percentile of the seconds from a request's arrival to the end of its prefill.
	WaitP90 ByPolicy `json:"wait_p90_seconds"`

	Variations []Variation  `json:"variations"`
	Curve      []CurvePoint `json:"curve"`
	Verdict    Verdict      `json:"verdict"`
	Notes      []string     `json:"notes"`

	isLoggedFleet bool // the fleet is as large as the logged one, so Observed is comparable with the other policies
	fleetChanged  bool // servers were replaced, added or removed while the logs were written
}

// Setup is how the routers and servers are run.
type Setup struct {
	Routers              int     `json:"routers"`
	RouterRestartSeconds float64 `json:"router_restart_seconds"` // 0 for no restarts
	P2P                  bool    `json:"p2p"`
}

// Capacity is the size of one server's cache, in the unit in which the user gave it.
type Capacity struct {
	Bytes  int64 `json:"capacity_bytes,omitempty"`
	Tokens int64 `json:"capacity_tokens,omitempty"`
}

// Variation has the hit rates with another setup.
type Variation struct {
	Setup
	HitRates ByPolicy `json:"hit_rates"`
}

// CurvePoint has the hit rates with one cache size.
type CurvePoint struct {
	Capacity
	HitRates ByPolicy `json:"hit_rates"`
}

// Estimate is a planned set of runs.
type Estimate struct {
	trace  *trace.Trace
	base   routing.Scenario
	report *Report
	runs   map[runKey][]ByPolicy // with the tables that receive each run's hit rate
	order  []runKey
}

// runKey identifies a run. Fields that do not affect the policy are normalized, so that equal runs happen once.
type runKey struct {
	policy   routing.Policy
	setup    Setup
	capacity int64
}

// New plans an estimate. It returns an error if the options do not fit the trace.
func New(t *trace.Trace, o Options) (*Estimate, error) {
	report := &Report{
		Requests: len(t.Requests), Tokens: t.Tokens(), Models: len(t.Models), DurationSeconds: t.Duration().Seconds(),
		Servers:  cmp.Or(o.Servers, t.ConcurrentServers(), DefaultServers),
		Setup:    Setup{Routers: o.Routers, RouterRestartSeconds: o.RouterRestartInterval.Seconds(), P2P: o.P2P},
		Capacity: Capacity{Bytes: o.CapacityBytes, Tokens: o.CapacityTokens},
		Policies: []routing.Policy{routing.RoundRobin, routing.SessionAffinity, routing.RouterHistory, routing.KVCtrl,
			routing.Unlimited},
		LoadImbalance: ByPolicy{}, WaitP90: ByPolicy{}, Notes: append([]string{}, t.Notes...),
	}
	for _, request := range t.Requests {
		report.Conversations = max(report.Conversations, int(request.Session)+1)
	}
	if len(t.Models) > 1 {
		report.notef("the models share no chunks; the first two are %q and %q", t.Models[0].Name, t.Models[1].Name)
	}
	if len(t.Servers) > 0 {
		report.Policies = slices.Insert(report.Policies, 0, routing.Observed)
		report.compareWithLoggedFleet(t)
	} else if o.Servers == 0 {
		report.notef("a fleet of %d servers is assumed; set --servers", DefaultServers)
	}
	cache, err := report.cacheSize(t, o)
	if err != nil {
		return nil, err
	}
	report.PrefillSpeed = cmp.Or(o.PrefillSpeed, prefillSpeed(t, report.Servers))
	e := &Estimate{
		trace: t, report: report, runs: map[runKey][]ByPolicy{},
		base: routing.Scenario{Servers: report.Servers, Cache: cache, PrefillSpeed: report.PrefillSpeed},
	}

	report.HitRates = e.plan(report.Setup, cache.Capacity)
	for _, setup := range variations(report.Setup, t.Duration()) {
		report.Variations = append(report.Variations, Variation{Setup: setup, HitRates: e.plan(setup, cache.Capacity)})
	}
	for _, factor := range curveFactors {
		scale := func(n int64) int64 { return int64(math.Ceil(float64(n) * factor)) }
		report.Curve = append(report.Curve, CurvePoint{
			Capacity: Capacity{Bytes: scale(report.Capacity.Bytes), Tokens: scale(report.Capacity.Tokens)},
			HitRates: e.plan(report.Setup, scale(cache.Capacity)),
		})
	}
	return e, nil
}

func (r *Report) notef(format string, args ...any) {
	r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
}

// compareWithLoggedFleet notes how the modeled fleet differs from the servers that wrote the logs.
func (r *Report) compareWithLoggedFleet(t *trace.Trace) {
	concurrent := t.ConcurrentServers()
	r.isLoggedFleet, r.fleetChanged = r.Servers == concurrent, concurrent < len(t.Servers)
	if r.fleetChanged {
		r.notef("on average, %d of the %d logged servers ran at the same time; if that is wrong, set --servers",
			concurrent, len(t.Servers))
		r.notef("only observed includes the misses from replacing, adding or removing servers")
	}
	if !r.isLoggedFleet {
		r.notef("observed is the result of the logged fleet, whose size was %d and not %d", concurrent, r.Servers)
	}
	if len(t.Models) > 1 && r.Servers != len(t.Servers) {
		r.notef("every server is assumed to serve every model; otherwise, estimate each model's logs separately")
	}
}

// cacheSize resolves the size of a server's cache, and records it in the report.
func (r *Report) cacheSize(t *trace.Trace, o Options) (routing.CacheSize, error) {
	if r.Capacity == (Capacity{}) {
		r.Capacity.Tokens = DefaultCapacityTokens
		r.notef("a cache of %s per server is assumed; set --capacity or --capacity-tokens", r.Capacity)
	}
	size := routing.CacheSize{
		Capacity: max(r.Capacity.Bytes, r.Capacity.Tokens), Watermark: o.Watermark, EvictionRatio: o.EvictionRatio,
	}
	for _, model := range t.Models {
		chunk := int64(model.ChunkSize)
		if r.Capacity.Bytes > 0 {
			chunk = cmp.Or(o.ChunkBytes, model.ChunkBytes*int64(o.Ranks))
			size.ChunkBytes = append(size.ChunkBytes, chunk)
		}
		if chunk == 0 {
			return size, errors.New("the input does not tell the size of a chunk in bytes, which --capacity needs; " +
				"set --chunk-bytes, or use --capacity-tokens")
		}
		if size.Capacity < chunk {
			return size, fmt.Errorf("a cache of %s is smaller than one chunk; is a unit such as GiB missing?",
				r.Capacity)
		}
	}
	if r.Capacity.Bytes > 0 && o.ChunkBytes == 0 && o.Ranks == 1 {
		r.notef("the log has the size of a chunk on one rank; with tensor parallelism, set --ranks")
	}
	return size, nil
}

// prefillSpeed returns a speed at which the fleet keeps up with its usual traffic, as the real fleet must have done: it
// would be busy half of the time without any cache. The median of short periods is not misled by idle hours.
func prefillSpeed(t *trace.Trace, servers int) float64 {
	var rates []float64
	for period := range slices.Chunk(t.Requests, 32*servers) {
		if len(period) < 32*servers && len(rates) > 0 {
			break
		}
		var tokens float64
		for _, request := range period {
			tokens += float64(request.Length)
		}
		rates = append(rates, tokens/max(period[len(period)-1].Arrival-period[0].Arrival, time.Millisecond).Seconds())
	}
	slices.Sort(rates)
	return max(MinPrefillSpeed, math.Round(2*rates[len(rates)/2]/float64(servers)))
}

// variations returns the setups that differ from the configured one in a single respect. The last one switches P2P.
func variations(configured Setup, duration time.Duration) []Setup {
	const restartInterval = 15 * time.Minute
	var setups []Setup
	for _, routers := range []int{1, 2, 3, 4} {
		setups = append(setups, Setup{routers, configured.RouterRestartSeconds, configured.P2P})
	}
	if configured.RouterRestartSeconds > 0 {
		setups = append(setups, Setup{configured.Routers, 0, configured.P2P})
	} else if duration > restartInterval {
		setups = append(setups, Setup{configured.Routers, restartInterval.Seconds(), configured.P2P})
	}
	setups = append(setups, Setup{configured.Routers, configured.RouterRestartSeconds, !configured.P2P})
	return slices.DeleteFunc(setups, func(s Setup) bool { return s == configured })
}

// plan adds one run per policy, and returns the table that will receive their hit rates.
func (e *Estimate) plan(setup Setup, capacity int64) ByPolicy {
	hitRates := ByPolicy{}
	for _, policy := range e.report.Policies {
		key := newRunKey(policy, setup, capacity)
		if e.runs[key] == nil {
			e.order = append(e.order, key)
		}
		e.runs[key] = append(e.runs[key], hitRates)
	}
	return hitRates
}

func newRunKey(policy routing.Policy, setup Setup, capacity int64) runKey {
	switch policy {
	case routing.Unlimited:
		return runKey{policy: policy}
	case routing.RouterHistory:
	case routing.KVCtrl:
		setup.Routers = 0
	case routing.RoundRobin:
		setup.RouterRestartSeconds = 0
	default:
		setup = Setup{P2P: setup.P2P}
	}
	return runKey{policy: policy, setup: setup, capacity: capacity}
}

// Run performs the runs. progress is called after each, from one goroutine at a time, with the fraction that is done.
func (e *Estimate) Run(ctx context.Context, progress func(float64)) (*Report, error) {
	var mu sync.Mutex // guards the report and done
	done := 0
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(min(runtime.GOMAXPROCS(0), maxParallelRuns))
	for _, key := range e.order {
		group.Go(func() error {
			result, err := routing.Run(ctx, e.trace, e.scenario(key))
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			for _, hitRates := range e.runs[key] {
				hitRates[key.policy] = result.HitRate()
			}
			if key == newRunKey(key.policy, e.report.Setup, e.base.Cache.Capacity) && key.policy != routing.Unlimited {
				e.report.LoadImbalance[key.policy] = result.Imbalance()
				e.report.WaitP90[key.policy] = result.Wait(90).Seconds()
			}
			done++
			progress(float64(done) / float64(len(e.order)))
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	e.report.Verdict = e.report.judge()
	return e.report, nil
}

func (e *Estimate) scenario(key runKey) routing.Scenario {
	s := e.base
	s.Policy, s.Cache.Capacity, s.P2P, s.Routers = key.policy, key.capacity, key.setup.P2P, key.setup.Routers
	s.RouterRestartInterval = time.Duration(key.setup.RouterRestartSeconds * float64(time.Second))
	if key.policy == routing.Observed {
		s.Servers = len(e.trace.Servers)
	}
	return s
}
