package loadgen

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// TestLatencies_Percentile checks that a percentile is never below the true one, and less
// than a hundredth above it, from nanoseconds to hours.
func TestLatencies_Percentile(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	var joined Latencies
	var all []time.Duration
	for range 4 { // four connections
		var l Latencies
		for range 5000 {
			d := time.Duration(math.Exp(rng.Float64() * 30))
			l.Record(d)
			all = append(all, d)
		}
		joined.Add(&l)
	}
	slices.Sort(all)
	for _, p := range []float64{0.01, 10, 50, 90, 99, 99.9, 100} {
		want := all[int(math.Ceil(p/100*float64(len(all))))-1]
		got := joined.Percentile(p)
		if got < want || float64(got) > float64(want)*1.01 {
			t.Errorf("p%g is %s, want %s", p, got, want)
		}
	}
	if joined.Count() != 20_000 || joined.Max() != all[len(all)-1] {
		t.Errorf("%d durations up to %s, want 20000 up to %s", joined.Count(), joined.Max(), all[len(all)-1])
	}
}

func TestLatencies_Edges(t *testing.T) {
	var l Latencies
	if l.Percentile(99) != 0 {
		t.Errorf("the p99 of nothing is %s", l.Percentile(99))
	}
	l.Record(-time.Second) // a clock's jitter
	l.Record(math.MaxInt64)
	if l.Percentile(50) != 0 || l.Percentile(100) != math.MaxInt64 {
		t.Errorf("p50 %d, p100 %d", l.Percentile(50), l.Percentile(100))
	}
}
