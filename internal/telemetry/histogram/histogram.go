// Package histogram counts values by size: latencies, bytes.
//
// It knows nothing of metrics: a Histogram is a row of counts with fixed bounds, and the
// sum of the observed values. The packages that measure use it, and httpapi exports their
// snapshots.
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

// Histogram counts observations; New creates one.
//
// Concurrency: any goroutine may call any method. Cost: Observe takes a binary search and
// two atomic writes, and does not allocate.
type Histogram struct {
	bounds []float64       // ascending, never written after New
	counts []atomic.Uint64 // per bucket, not cumulative; the last is above all bounds
	sum    atomic.Uint64   // the bits of a float64
}

// New creates a histogram with these upper bounds, which must ascend. A value equal to a
// bound counts as below it.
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

// Snapshot is what a histogram has counted so far, in the form that Prometheus uses.
type Snapshot struct {
	Buckets map[float64]uint64 // observations up to and including each bound; those above all bounds are only in Count
	Count   uint64
	Sum     float64
}

// Snapshot returns the counts. Count is never less than a bucket's; Sum may include a few
// observations more or fewer. The caller owns the result.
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
