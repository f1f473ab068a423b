// Package history keeps the last hour of a REST server's rates, p99 latencies and L2 usage, in about 100 KB, and marks
// the drains, restarts and leader changes in it. It samples at a fixed interval, so it adds no work to requests.
package history

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

const (
	// SampleInterval is the time between two points.
	SampleInterval = 5 * time.Second
	// MaxPoints is the number of points that a Recorder retains.
	MaxPoints = int(time.Hour / SampleInterval)

	latencyQuantile = .99
)

// Counters are cumulative counters since the start of the process.
type Counters struct {
	// Events is the number of applied cache events.
	Events uint64
	// Lookups and Commits are the latencies of lookups and of Raft commits, in seconds.
	Lookups, Commits histogram.Snapshot
	// PromptTokens counts the tokens that clients looked up. FoundTokens counts the looked-up tokens that were cached.
	PromptTokens, FoundTokens uint64
	// P2PLookups counts the engines' lookups of a peer, which Lookups omits. P2PHits counts those that found one.
	P2PLookups, P2PHits uint64
	// Fleet holds the current rates of the MP servers. Unlike the counters, it is recorded as it is.
	Fleet hitrate.Rates
	// Engines is like Fleet, for in-process engines. A plane sets only one of them.
	Engines hitrate.EngineRates
	// Storage is the current usage of the L2 pools, or nil if there are none.
	Storage *Storage
	// Marks are the drains and server starts that the state shows now. They may repeat those of earlier samples.
	Marks []Mark
	// Leader describes the current leader's election. Its subject is empty while there is no leader.
	Leader Mark
}

// Point holds the rates and latencies of one sampling interval. A value is NaN if it is unknown or if there was
// nothing to measure.
type Point struct {
	At                 time.Time // end of the interval, truncated to milliseconds because clients use it as a cursor
	Events, Lookups    float64   // per second
	LookupMs, CommitMs float64   // p99 latency in milliseconds
	// PromptTokens and FoundTokens are per second. Their ratio is the predicted hit rate.
	PromptTokens, FoundTokens float64
	// P2PLookups and P2PHits are per second.
	P2PLookups, P2PHits float64
	// PromptHit is the served hit rate, ServedVLLM its part from vLLM's own cache, and PromptRecomputed the recomputed
	// share. They cover whole prompts in both planes.
	PromptHit, ServedVLLM, PromptRecomputed float64
	// For MP servers, Served and ServedL1 are shares of the requested tokens, and Recomputed of the computed ones.
	Served, ServedL1, Recomputed float64
	// L2Used, L2Limit, L2Unlimited and L2Fullest are the values of Storage.
	L2Used, L2Limit, L2Unlimited, L2Fullest float64
}

// Recorder samples Counters and retains the points of the last hour. The zero value is ready for use.
//
// Concurrency: one goroutine calls Run. Any goroutine may call Since and Series.
type Recorder struct {
	previous   Counters // the most recent sample
	previousAt time.Time
	term       uint64 // of the most recent leader

	mu     sync.Mutex
	points []Point // oldest first; at most MaxPoints
	marks  []Mark  // oldest first; at most MaxMarks of each kind
}

// Run adds a point immediately and then once per SampleInterval, until ctx ends.
func (r *Recorder) Run(ctx context.Context, sample func() Counters) {
	r.add(time.Now(), sample())
	for backoff.Sleep(ctx, SampleInterval) {
		r.add(time.Now(), sample())
	}
}

// add appends the point for the interval since the previous sample. The values that come from counters are NaN in the
// first point, and in the first point after a process pause.
func (r *Recorder) add(now time.Time, c Counters) {
	nan := math.NaN()
	p := Point{At: now.Truncate(time.Millisecond), Events: nan, Lookups: nan, LookupMs: nan, CommitMs: nan,
		PromptTokens: nan, FoundTokens: nan, P2PLookups: nan, P2PHits: nan,
		L2Used: nan, L2Limit: nan, L2Unlimited: nan, L2Fullest: nan,
		PromptHit:        orNaN(cmp.Or(c.Fleet.WithGPU, c.Engines.Served)),
		ServedVLLM:       orNaN(cmp.Or(c.Fleet.VLLM, c.Engines.VLLM)),
		PromptRecomputed: orNaN(cmp.Or(c.Fleet.Recomputed, c.Engines.Recomputed)),
		Served:           orNaN(cmp.Or(c.Fleet.Served, c.Engines.Served)),
		ServedL1:         orNaN(c.Fleet.L1), Recomputed: orNaN(c.Fleet.RecomputedShare)}
	if s := c.Storage; s != nil {
		p.L2Unlimited = float64(s.Unlimited)
		p.L2Fullest = orNaN(s.Fullest)
		if s.Limit > 0 {
			p.L2Used, p.L2Limit = float64(s.Used), float64(s.Limit)
		}
	}
	if elapsed := now.Sub(r.previousAt); elapsed > 0 && elapsed < 3*SampleInterval {
		p.Events = float64(c.Events-r.previous.Events) / elapsed.Seconds()
		p.Lookups = float64(c.Lookups.Count-r.previous.Lookups.Count) / elapsed.Seconds()
		p.PromptTokens = float64(c.PromptTokens-r.previous.PromptTokens) / elapsed.Seconds()
		p.FoundTokens = float64(c.FoundTokens-r.previous.FoundTokens) / elapsed.Seconds()
		p.P2PLookups = float64(c.P2PLookups-r.previous.P2PLookups) / elapsed.Seconds()
		p.P2PHits = float64(c.P2PHits-r.previous.P2PHits) / elapsed.Seconds()
		p.LookupMs = p99Millis(c.Lookups, r.previous.Lookups)
		p.CommitMs = p99Millis(c.Commits, r.previous.Commits)
	}
	r.previous = c
	r.previousAt = now
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.points) == MaxPoints {
		r.points = slices.Delete(r.points, 0, 1)
	}
	r.points = append(r.points, p)
	r.addMarks(now, c)
}

func orNaN(rate *float64) float64 {
	if rate == nil {
		return math.NaN()
	}
	return *rate
}

// p99Millis returns the p99 of the observations between two snapshots, in milliseconds. The result is the upper bound
// of the bucket that contains the p99, or the highest bound if the p99 exceeds all bounds.
func p99Millis(current, previous histogram.Snapshot) float64 {
	observations := float64(current.Count - previous.Count)
	if observations == 0 {
		return math.NaN()
	}
	quantileBound := math.Inf(1)
	highestBound := 0.0
	for bound, n := range current.Buckets {
		if float64(n-previous.Buckets[bound]) >= latencyQuantile*observations {
			quantileBound = min(quantileBound, bound)
		}
		highestBound = max(highestBound, bound)
	}
	return 1000 * min(quantileBound, highestBound)
}

// Since returns a copy of the points that are newer than after.
func (r *Recorder) Since(after time.Time) []Point {
	r.mu.Lock()
	defer r.mu.Unlock()
	i, _ := slices.BinarySearchFunc(r.points, after, func(p Point, t time.Time) int {
		if p.At.After(t) {
			return 1
		}
		return -1
	})
	return slices.Clone(r.points[i:])
}
