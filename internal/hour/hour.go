// Package hour remembers what a REST server has done in the last hour: how much a second, and
// how long it took. It fits into some 30 KB, and whatever counts events and lookups knows
// nothing of it: a few times a minute, it looks at their counters.
//
// Callers: httpapi/replica.
package hour

import (
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/histogram"
	"github.com/kvctrl/kvctrl/internal/pause"
)

const (
	// Every is the time between two points, and Points how many are kept.
	Every  = 5 * time.Second
	Points = int(time.Hour / Every)

	share = .99 // of the latencies that a point's are above
)

// Figures count since the process has started. Their histograms are of seconds.
type Figures struct {
	Events           uint64
	Lookups, Commits histogram.Snapshot
}

// Point is what happened between the point before it and a time. NaN means that it is not known,
// or that there was nothing to measure.
type Point struct {
	At                 time.Time // whole milliseconds: clients name the last one they have by them
	Events, Lookups    float64   // a second
	LookupMs, CommitMs float64   // 99 of 100 took at most this long, in milliseconds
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
	for h.add(time.Now(), count()); pause.For(ctx, Every); {
		h.add(time.Now(), count())
	}
}

// add adds a point. The first one has no values, and nor has one after a time in which this
// process stood still.
func (h *Hour) add(now time.Time, f Figures) {
	none, took := math.NaN(), now.Sub(h.at)
	p := Point{At: now.Truncate(time.Millisecond), Events: none, Lookups: none, LookupMs: none, CommitMs: none}
	if took > 0 && took < 3*Every {
		p.Events = float64(f.Events-h.last.Events) / took.Seconds()
		p.Lookups = float64(f.Lookups.Count-h.last.Lookups.Count) / took.Seconds()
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
