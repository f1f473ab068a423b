// Package estimate answers whether kvctrl would improve a fleet's routing. It runs recorded traffic through the
// model of package routing with each policy, with other numbers of router replicas, and with other cache sizes.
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

// maxCapacity leaves room for the largest of curveFactors.
const maxCapacity = 1 << 58

// maxParallelRuns bounds the memory: each run has its own caches.
const maxParallelRuns = 4

// curveFactors are the cache sizes of Report.Curve, as multiples of the configured one.
var curveFactors = []float64{0.125, 0.25, 0.5, 1, 2, 4}

// Options describe the fleet. The messages of Validate name the flags of kvctrld estimate.
type Options struct {
	Servers                int // 0 to derive it from the logs
	Routers                int
	RouterRestartInterval  time.Duration
	P2P, SharedL2, Rollout bool
	WarmUp                 time.Duration
	// The speeds are in tokens per second, or 0 to derive them from the traffic.
	PrefillSpeed, L2Speed, P2PSpeed float64

	// The capacities are either in bytes or in tokens.
	CapacityBytes, CapacityTokens int64
	L2Bytes, L2Tokens             int64
	ChunkBytes                    int64 // of all ranks together; 0 to take it from the log
	Ranks                         int
	RanksAssumed                  bool // the user did not state Ranks
	Watermark, EvictionRatio      float64
}

// Validate returns an error for invalid or conflicting options.
func (o *Options) Validate() error {
	const maxChunkBytes, maxRanks = 1 << 40, 1024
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
	check(o.WarmUp >= 0, "--warm-up must not be negative")
	checkSpeed := func(flag string, speed float64) {
		isValid := speed >= 1 && !math.IsInf(speed, 0)
		check(speed == 0 || isValid, "%s is %v, want at least 1 token per second", flag, speed)
	}
	checkSpeed("--compute", o.PrefillSpeed)
	checkSpeed("--l2-speed", o.L2Speed)
	checkSpeed("--p2p-speed", o.P2PSpeed)
	check(o.CapacityBytes == 0 || o.CapacityTokens == 0, "set either --capacity or --capacity-tokens, not both")
	check(o.L2Bytes == 0 || o.CapacityBytes != 0, "--l2-capacity needs --capacity, the size of L1 in bytes")
	check(o.L2Tokens == 0 || o.CapacityBytes == 0, "with --capacity, set --l2-capacity and not --l2-capacity-tokens")
	capacities := []int64{o.CapacityBytes, o.CapacityTokens, o.L2Bytes, o.L2Tokens}
	check(slices.Min(capacities) >= 0 && slices.Max(capacities) <= maxCapacity, "the capacity is negative or too large")
	check(o.ChunkBytes >= 0 && o.ChunkBytes <= maxChunkBytes, "--chunk-bytes is negative or too large")
	check(o.Watermark > 0 && o.Watermark <= 1,
		"--eviction-trigger-watermark is %v, want more than 0 and at most 1", o.Watermark)
	check(o.EvictionRatio >= 0 && o.EvictionRatio <= 1, "--eviction-ratio is %v, want 0 to 1", o.EvictionRatio)
	return errors.Join(errs...)
}

// ByPolicy has one figure for each routing policy.
type ByPolicy map[routing.Policy]float64

// Figures are the results of all policies in one setup.
type Figures struct {
	HitRates ByPolicy `json:"hit_rates"`
	// WaitP90 is the 90th percentile of the seconds from a request's arrival to the end of its prefill.
	WaitP90 ByPolicy `json:"wait_p90_seconds"`
}

// Report is the result of an estimate, and the JSON output of kvctrld estimate. Hit rates are fractions of the
// prompt tokens after the warm-up.
type Report struct {
	Requests        int     `json:"requests"`
	Tokens          int64   `json:"tokens"`
	Conversations   int     `json:"conversations"`
	Models          int     `json:"models"`
	DurationSeconds float64 `json:"duration_seconds"`

	Servers int `json:"servers"`
	Setup
	Capacity
	SharedL2      bool    `json:"l2_shared"`
	PrefillSpeed  float64 `json:"prefill_tokens_per_second"`
	L2Speed       float64 `json:"l2_tokens_per_second"`
	P2PSpeed      float64 `json:"p2p_tokens_per_second"`
	WarmUpSeconds float64 `json:"warm_up_seconds"`

	// Policies lists the keys of HitRates in the order for tables. It omits the two policies of vllm-router, which run
	// only in the configured setup.
	Policies []routing.Policy `json:"-"`
	Figures
	// LoadImbalance is the tokens that the busiest server computes, as a multiple of the mean.
	LoadImbalance ByPolicy `json:"load_imbalance"`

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
	Rollout              bool    `json:"rollout"`
}

// FitsVLLMRouter reports whether the results of vllm-router's policies apply to the setup. They do not in a rollout,
// because that router reads its event sources only at startup, whereas the model follows the new addresses.
func (s Setup) FitsVLLMRouter() bool { return !s.Rollout }

// Capacity is the size of one server's L1 and of an L2, in the unit in which the user gave it.
type Capacity struct {
	Bytes    int64 `json:"capacity_bytes,omitempty"`
	Tokens   int64 `json:"capacity_tokens,omitempty"`
	L2Bytes  int64 `json:"l2_capacity_bytes,omitempty"`
	L2Tokens int64 `json:"l2_capacity_tokens,omitempty"`
}

func (c Capacity) l1() int64 { return max(c.Bytes, c.Tokens) }
func (c Capacity) l2() int64 { return max(c.L2Bytes, c.L2Tokens) }

func (c Capacity) times(factor float64) Capacity {
	scale := func(n int64) int64 { return int64(math.Ceil(float64(n) * factor)) }
	return Capacity{
		Bytes: scale(c.Bytes), Tokens: scale(c.Tokens), L2Bytes: scale(c.L2Bytes), L2Tokens: scale(c.L2Tokens),
	}
}

// Variation has the results with another setup.
type Variation struct {
	Setup
	Figures
}

// CurvePoint has the results with one cache size.
type CurvePoint struct {
	Capacity
	Figures
}

// Estimate is a planned set of runs.
type Estimate struct {
	trace  *trace.Trace
	base   routing.Scenario
	report *Report
	runs   map[runKey][]Figures // with the tables that receive each run's results
	order  []runKey
}

// runKey identifies a run. Fields that do not affect the policy are normalized, so that equal runs happen once.
type runKey struct {
	policy   routing.Policy
	setup    Setup
	capacity Capacity
}

// newReport returns a report that describes the traffic and the fleet, and has no results yet.
func newReport(t *trace.Trace, o Options) *Report {
	return &Report{
		Requests:             len(t.Requests),
		Tokens:               t.Tokens(),
		Models:               len(t.Models),
		DurationSeconds:      t.Duration().Seconds(),
		Conversations:        t.Conversations(),
		Servers:              cmp.Or(o.Servers, t.ConcurrentServers(), DefaultServers),
		Routers:              o.Routers,
		RouterRestartSeconds: o.RouterRestartInterval.Seconds(),
		P2P:                  o.P2P,
		Rollout:              o.Rollout,
		Capacity: Capacity{
			Bytes: o.CapacityBytes, Tokens: o.CapacityTokens, L2Bytes: o.L2Bytes, L2Tokens: o.L2Tokens,
		},
		SharedL2:      o.SharedL2,
		WarmUpSeconds: o.WarmUp.Seconds(),
		Policies: []routing.Policy{
			routing.RoundRobin, routing.SessionAffinity, routing.RouterHistory, routing.KVCtrl, routing.Unlimited,
		},
		LoadImbalance: ByPolicy{},
		Notes:         append([]string{}, t.Notes...),
	}
}

// New plans an estimate. It returns an error if the options do not fit the trace.
func New(t *trace.Trace, o Options) (*Estimate, error) {
	report := newReport(t, o)
	if o.WarmUp > t.Duration() {
		return nil, fmt.Errorf("--warm-up is %s, but the traffic ends after %s",
			o.WarmUp, Seconds(report.DurationSeconds))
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
	if !report.FitsVLLMRouter() {
		report.notef("no result applies to vllm-router, which gets no KV events from new addresses; " +
			"for it, omit --rollout")
	}
	cache, err := report.cacheSize(t, o)
	if err != nil {
		return nil, err
	}
	report.PrefillSpeed = cmp.Or(o.PrefillSpeed, prefillSpeed(t, report.Servers))
	report.L2Speed = cmp.Or(o.L2Speed, routing.DefaultL2Speedup*report.PrefillSpeed)
	report.P2PSpeed = cmp.Or(o.P2PSpeed, routing.DefaultP2PSpeedup*report.PrefillSpeed)
	e := &Estimate{
		trace: t, report: report, runs: map[runKey][]Figures{},
		base: routing.Scenario{
			Servers: report.Servers, Cache: cache, SharedL2: o.SharedL2, WarmUp: o.WarmUp,
			PrefillSpeed: report.PrefillSpeed, L2Speed: report.L2Speed, P2PSpeed: report.P2PSpeed,
		},
	}

	e.planRuns()
	return e, nil
}

// planRuns adds the runs for the configured setup, for its variations, and for the other cache sizes.
func (e *Estimate) planRuns() {
	report := e.report
	report.Figures = e.plan(report.Setup, report.Capacity)
	e.add(newRunKey(routing.KVAware, report.Setup, report.Capacity), report.Figures)
	e.add(newRunKey(routing.CacheAware, report.Setup, report.Capacity), report.Figures)
	for _, setup := range report.variations(e.trace.Duration()) {
		report.Variations = append(report.Variations, Variation{setup, e.plan(setup, report.Capacity)})
	}
	for _, factor := range curveFactors {
		capacity := report.Capacity.times(factor)
		report.Curve = append(report.Curve, CurvePoint{capacity, e.plan(report.Setup, capacity)})
	}
}

func (r *Report) notef(format string, args ...any) {
	r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
}

// compareWithLoggedFleet notes how the modeled fleet differs from the servers that wrote the logs.
func (r *Report) compareWithLoggedFleet(t *trace.Trace) {
	concurrent := t.ConcurrentServers()
	r.isLoggedFleet = r.Servers == concurrent
	r.fleetChanged = concurrent < len(t.Servers)
	if r.fleetChanged {
		r.notef("on average, %d of the %d logged servers ran at the same time; if that is wrong, set --servers",
			concurrent, len(t.Servers))
		r.notef("only observed includes the misses from replacing, adding or removing servers")
	}
	if !r.isLoggedFleet {
		r.notef("observed is the result of the logged fleet, whose size was %d and not %d", concurrent, r.Servers)
	}
	if r.Rollout {
		r.notef("observed keeps each request on its logged server during the rollout, which a router could not do")
	}
	if len(t.Models) > 1 && r.Servers != len(t.Servers) {
		r.notef("every server is assumed to serve every model; otherwise, estimate each model's logs separately")
	}
}

// cacheSize resolves the size of a server's cache, and records it in the report.
func (r *Report) cacheSize(t *trace.Trace, o Options) (routing.CacheSize, error) {
	if r.Capacity.l1() == 0 {
		r.Capacity.Tokens = DefaultCapacityTokens
		r.notef("a cache of %s per server is assumed; set --capacity or --capacity-tokens", r.Capacity)
	}
	if o.SharedL2 && r.Capacity.l2() == 0 {
		r.notef("the shared storage is assumed to have no limit; set --l2-capacity or --l2-capacity-tokens")
	}
	size := routing.CacheSize{Watermark: o.Watermark, EvictionRatio: o.EvictionRatio}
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
		if r.Capacity.l1() < chunk {
			return size, fmt.Errorf("a cache of %s is smaller than one chunk; is a unit such as GiB missing?",
				r.Capacity)
		}
		if l2 := r.Capacity.l2(); l2 > 0 && l2 < chunk {
			return size, fmt.Errorf("an L2 of %s is smaller than one chunk; is a unit such as GiB missing?",
				r.Capacity.l2Size())
		}
	}
	if r.Capacity.Bytes > 0 && o.ChunkBytes == 0 {
		if o.RanksAssumed {
			r.notef("the log has the size of a chunk on one rank; with tensor parallelism, set --ranks")
		}
		r.notef("for a hybrid model with --separate-object-groups, the log understates a chunk; set --chunk-bytes")
	}
	return size, nil
}

// prefillSpeed returns a speed at which the fleet keeps up with its usual traffic, as the real fleet must have done: it
// would be busy half of the time without any cache. The median of short periods is not misled by idle hours.
func prefillSpeed(t *trace.Trace, servers int) float64 {
	const requestsPerServer = 32 // in one period
	periodLength := requestsPerServer * servers
	var rates []float64 // in tokens per second
	for period := range slices.Chunk(t.Requests, periodLength) {
		if len(period) < periodLength && len(rates) > 0 {
			break // An incomplete period counts only if there is no other.
		}
		var tokens float64
		for _, request := range period {
			tokens += float64(request.Length)
		}
		elapsed := max(period[len(period)-1].Arrival-period[0].Arrival, time.Millisecond)
		rates = append(rates, tokens/elapsed.Seconds())
	}
	slices.Sort(rates)
	median := rates[len(rates)/2]
	return max(MinPrefillSpeed, math.Round(2*median/float64(servers)))
}

// variations returns the setups that differ from the configured one in a single respect. The last one switches P2P.
func (r *Report) variations(duration time.Duration) (setups []Setup) {
	const restartInterval = 15 * time.Minute
	vary := func(change func(*Setup)) {
		setup := r.Setup
		change(&setup)
		if setup != r.Setup {
			setups = append(setups, setup)
		}
	}
	for _, routers := range []int{1, 2, 3, 4} {
		vary(func(s *Setup) { s.Routers = routers })
	}
	if r.RouterRestartSeconds > 0 {
		vary(func(s *Setup) { s.RouterRestartSeconds = 0 })
	} else if duration > restartInterval {
		vary(func(s *Setup) { s.RouterRestartSeconds = restartInterval.Seconds() })
	}
	// Without a local L2, a rollout leaves nothing that kvctrl could know of.
	hasLocalL2 := r.Capacity.l2() > 0 && !r.SharedL2
	if r.Rollout || hasLocalL2 {
		vary(func(s *Setup) { s.Rollout = !s.Rollout })
	}
	vary(func(s *Setup) { s.P2P = !s.P2P })
	return setups
}

// plan adds one run per policy, and returns the tables that will receive their results.
func (e *Estimate) plan(setup Setup, capacity Capacity) Figures {
	figures := Figures{HitRates: ByPolicy{}, WaitP90: ByPolicy{}}
	for _, policy := range e.report.Policies {
		e.add(newRunKey(policy, setup, capacity), figures)
	}
	return figures
}

func (e *Estimate) add(key runKey, figures Figures) {
	if e.runs[key] == nil {
		e.order = append(e.order, key)
	}
	e.runs[key] = append(e.runs[key], figures)
}

// newRunKey returns the key of a run. It clears the fields that do not affect the policy.
func newRunKey(policy routing.Policy, setup Setup, capacity Capacity) runKey {
	switch policy {
	case routing.Unlimited:
		return runKey{policy: policy}
	case routing.RouterHistory, routing.KVAware, routing.CacheAware:
		// Every field may affect these policies.
	case routing.KVCtrl:
		setup.Routers = 0
	case routing.RoundRobin:
		setup.RouterRestartSeconds = 0
	default:
		setup.Routers = 0
		setup.RouterRestartSeconds = 0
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
			wait := result.Wait(90).Seconds()
			isFleet := key.policy != routing.Unlimited
			mu.Lock()
			defer mu.Unlock()
			for _, figures := range e.runs[key] {
				figures.HitRates[key.policy] = result.HitRate()
				if isFleet {
					figures.WaitP90[key.policy] = wait
				}
			}
			if isFleet && key == newRunKey(key.policy, e.report.Setup, e.report.Capacity) {
				e.report.LoadImbalance[key.policy] = result.Imbalance()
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
	s.Policy = key.policy
	s.Cache.Capacity = key.capacity.l1()
	s.L2Capacity = key.capacity.l2()
	if s.SharedL2 {
		s.L2Capacity = cmp.Or(s.L2Capacity, maxCapacity)
	}
	s.P2P = key.setup.P2P
	s.Rollout = key.setup.Rollout
	s.Routers = key.setup.Routers
	s.RouterRestartInterval = time.Duration(key.setup.RouterRestartSeconds * float64(time.Second))
	if key.policy == routing.Observed {
		s.Servers = len(e.trace.Servers)
	}
	return s
}
