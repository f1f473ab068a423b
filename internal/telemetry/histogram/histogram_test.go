package histogram

import (
	"math"
	"reflect"
	"sync"
	"testing"
)

func TestHistogram_Snapshot(t *testing.T) {
	for _, tt := range []struct {
		name   string
		bounds []float64
		values []float64
		want   Snapshot
	}{
		{
			name:   "nothing observed",
			bounds: []float64{1, 2},
			want:   Snapshot{Buckets: map[float64]uint64{1: 0, 2: 0}},
		},
		{
			name:   "a bound is in its bucket",
			bounds: []float64{1, 2},
			values: []float64{1, 2},
			want:   Snapshot{Buckets: map[float64]uint64{1: 1, 2: 2}, Count: 2, Sum: 3},
		},
		{
			name:   "buckets are cumulative",
			bounds: []float64{1, 2, 4},
			values: []float64{.5, 1.5, 1.75, 3},
			want:   Snapshot{Buckets: map[float64]uint64{1: 1, 2: 3, 4: 4}, Count: 4, Sum: 6.75},
		},
		{
			name:   "below and above all bounds",
			bounds: []float64{1, 2},
			values: []float64{-1, 0, 2.5, 1e9},
			want:   Snapshot{Buckets: map[float64]uint64{1: 2, 2: 2}, Count: 4, Sum: 1e9 + 1.5},
		},
		{
			name:   "no bounds",
			values: []float64{7},
			want:   Snapshot{Buckets: map[float64]uint64{}, Count: 1, Sum: 7},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			h := New(tt.bounds...)
			for _, v := range tt.values {
				h.Observe(v)
			}
			if got := h.Snapshot(); !reflect.DeepEqual(got, tt.want) {
				t.Errorf("got %+v, want %+v", got, tt.want)
			}
		})
	}
}

// No observation may be lost, and a snapshot taken meanwhile must be a valid histogram.
func TestHistogram_Concurrent(t *testing.T) {
	h := New(1, 2, 3)
	const writers, perWriter = 8, 2000
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			for range perWriter {
				h.Observe(float64(w % 4))
			}
		})
	}
	for range 200 {
		if s := h.Snapshot(); s.Buckets[1] > s.Buckets[2] || s.Buckets[2] > s.Buckets[3] || s.Buckets[3] > s.Count {
			t.Fatalf("got %+v, want cumulative counts", s)
		}
	}
	wg.Wait()
	const perValue = writers * perWriter / 4 // The writers observe 0, 1, 2 and 3 equally often.
	want := Snapshot{
		Buckets: map[float64]uint64{1: 2 * perValue, 2: 3 * perValue, 3: 4 * perValue},
		Count:   4 * perValue,
		Sum:     perValue * (0 + 1 + 2 + 3),
	}
	if got := h.Snapshot(); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestNew_KeepsItsBounds(t *testing.T) {
	bounds := []float64{1, 2}
	h := New(bounds...)
	bounds[0] = 5
	h.Observe(1.5)
	if got := h.Snapshot().Buckets; !reflect.DeepEqual(got, map[float64]uint64{1: 0, 2: 1}) {
		t.Errorf("got the buckets %v, want those of the original bounds", got)
	}
}

func TestNew_RefusesBounds(t *testing.T) {
	for _, bounds := range [][]float64{{2, 1}, {1, 1}, {math.NaN()}, {1, math.Inf(1)}, {math.Inf(-1), 1}} {
		func() {
			defer func() {
				if recover() == nil {
					t.Errorf("New(%v) returned, want a panic", bounds)
				}
			}()
			New(bounds...)
		}()
	}
}

func TestObserve_DoesNotAllocate(t *testing.T) {
	h := New(.001, .01, .1, 1)
	if n := testing.AllocsPerRun(100, func() { h.Observe(.05) }); n != 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}
