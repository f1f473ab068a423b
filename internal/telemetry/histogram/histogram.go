// Package histogram provides a lock-free histogram with fixed buckets, for latencies and sizes. It does not depend on a
// metrics library; httpapi exports the snapshots in Prometheus format.
//
// Example:
//
//	seconds := histogram.New(.001, .01, .1)
//	seconds.Observe(took.Seconds())
package histogram

import (
	"fmt"
	"math"
	"slices"
	"sort"
	"sync/atomic"
)

// Histogram counts observations in buckets with fixed upper bounds. Create a Histogram with New.
//
// Concurrency: safe for concurrent use. Cost: Observe needs a binary search and two atomic writes, and does not
// allocate.
type Histogram struct {
	bounds []float64       // ascending, never written after New
	counts []atomic.Uint64 // per bucket, not cumulative; the last element counts values above all bounds
	sum    atomic.Uint64   // sum of all observations, as the bits of a float64
}

// New returns a histogram with the given inclusive upper bounds. It panics unless the bounds are finite and ascending.
func New(bounds ...float64) *Histogram {
	for i, b := range bounds {
		if math.IsNaN(b) || math.IsInf(b, 0) || i > 0 && b <= bounds[i-1] {
			panic(fmt.Sprintf("bug: histogram bounds %v: want finite ones that ascend", bounds))
		}
	}
	return &Histogram{bounds: slices.Clone(bounds), counts: make([]atomic.Uint64, len(bounds)+1)}
}

// Observe counts one value.
func (h *Histogram) Observe(v float64) {
	h.counts[sort.SearchFloat64s(h.bounds, v)].Add(1)
	for {
		old := h.sum.Load()
		if h.sum.CompareAndSwap(old, math.Float64bits(math.Float64frombits(old)+v)) {
			return
		}
	}
}

// Snapshot is a copy of a histogram's counts, with cumulative buckets as in Prometheus.
type Snapshot struct {
	Buckets map[float64]uint64 // upper bound -> number of observations that are at most the bound
	Count   uint64
	Sum     float64
}

// Snapshot returns a copy of the current counts. Count is at least the count of every bucket. During concurrent calls
// of Observe, Sum may cover slightly more or fewer observations than Count.
func (h *Histogram) Snapshot() Snapshot {
	s := Snapshot{Buckets: make(map[float64]uint64, len(h.bounds)), Sum: math.Float64frombits(h.sum.Load())}
	for i := range h.counts {
		s.Count += h.counts[i].Load()
		if i < len(h.bounds) {
			s.Buckets[h.bounds[i]] = s.Count
		}
	}
	return s
}
