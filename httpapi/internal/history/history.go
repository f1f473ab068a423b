// Package history keeps the rates and p99 latencies of a REST server for the last hour, in about 50 KB.
// It samples cumulative counters at a fixed interval, so it adds no work to the request path.
//
// Callers: httpapi/replica.
package history

import (
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

const (
	// Every is the time between two points, and Points how many are kept.
	Every  = 5 * time.Second
	Points = int(time.Hour / Every)

	share = .99 // the quantile of the reported latencies
)

// Figures are cumulative counters since the start of the process. The histograms are in seconds.
type Figures struct {
	Events           uint64
	Lookups, Commits histogram.Snapshot
	// PromptTokens counts the tokens that clients looked up, and FoundTokens those of them that were cached.
	PromptTokens, FoundTokens uint64
}

// Point is what happened between the point before it and a time. NaN means that it is not known,
// or that there was nothing to measure.
type Point struct {
	At                 time.Time // whole milliseconds: clients name the last one they have by them
	Events, Lookups    float64   // per second
	LookupMs, CommitMs float64   // p99 latency in milliseconds
	// PromptTokens and FoundTokens are per second. Their ratio is the cache hit rate.
	PromptTokens, FoundTokens float64
}

// Hour is the last hour. The zero value is empty.
//
// Concurrency: Keep by one goroutine, Since by any.
type Hour struct {
	last Figures
	at   time.Time

	mu     sync.Mutex
	points []Point // by time, at most Points
}

// Keep adds a point now and then, until ctx ends.
func (h *Hour) Keep(ctx context.Context, count func() Figures) {
	for h.add(time.Now(), count()); backoff.For(ctx, Every); {
		h.add(time.Now(), count())
	}
}

// add adds a point. The first one has no values, and nor has one after a time in which this
// process stood still.
func (h *Hour) add(now time.Time, f Figures) {
	none, took := math.NaN(), now.Sub(h.at)
	p := Point{At: now.Truncate(time.Millisecond), Events: none, Lookups: none, LookupMs: none, CommitMs: none,
		PromptTokens: none, FoundTokens: none}
	if took > 0 && took < 3*Every {
		p.Events = float64(f.Events-h.last.Events) / took.Seconds()
		p.Lookups = float64(f.Lookups.Count-h.last.Lookups.Count) / took.Seconds()
		p.PromptTokens = float64(f.PromptTokens-h.last.PromptTokens) / took.Seconds()
		p.FoundTokens = float64(f.FoundTokens-h.last.FoundTokens) / took.Seconds()
		p.LookupMs, p.CommitMs = within(f.Lookups, h.last.Lookups), within(f.Commits, h.last.Commits)
	}
	h.last, h.at = f, now
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.points) == Points {
		h.points = slices.Delete(h.points, 0, 1)
	}
	h.points = append(h.points, p)
}

// within returns the time in milliseconds that the given share of new observations took at most:
// the upper end of their bucket, or the highest one.
func within(now, before histogram.Snapshot) float64 {
	fresh := float64(now.Count - before.Count)
	if fresh == 0 {
		return math.NaN()
	}
	least, most := math.Inf(1), 0.0
	for bound, n := range now.Buckets {
		if float64(n-before.Buckets[bound]) >= share*fresh {
			least = min(least, bound)
		}
		most = max(most, bound)
	}
	return 1000 * min(least, most)
}

// Since returns the points after a time. The caller owns them.
func (h *Hour) Since(after time.Time) []Point {
	h.mu.Lock()
	defer h.mu.Unlock()
	i, _ := slices.BinarySearchFunc(h.points, after, func(p Point, t time.Time) int {
		if p.At.After(t) {
			return 1
		}
		return -1
	})
	return slices.Clone(h.points[i:])
}
