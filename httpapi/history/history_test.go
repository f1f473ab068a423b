package history

import (
	"fmt"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// describe formats a point without its time.
func describe(p Point) string {
	return fmt.Sprintf("%g events, %g lookups, %g ms, %g ms", p.Events, p.Lookups, p.LookupMs, p.CommitMs)
}

func TestRecorder_Rates(t *testing.T) {
	var (
		h       Recorder
		f       Counters
		lookups = histogram.New(.001, .01, .1)
		now     = time.Unix(1e9, 0)
	)
	for _, tt := range []struct {
		name   string
		after  time.Duration
		update func()
		want   string
	}{
		{"first sample has no rates", 0, func() { f.Events = 7 }, "NaN events, NaN lookups, NaN ms, NaN ms"},
		{"nothing was measured", SampleInterval, func() { f.Events += 50 }, "10 events, 0 lookups, NaN ms, NaN ms"},
		{"one of a hundred is slow", SampleInterval, func() {
			for range 99 {
				lookups.Observe(.005)
			}
			lookups.Observe(.05)
		}, "0 events, 20 lookups, 10 ms, NaN ms"},
		{"two of a hundred are slow", 10 * time.Second, func() {
			for range 98 {
				lookups.Observe(.005)
			}
			lookups.Observe(.05)
			lookups.Observe(.05)
		}, "0 events, 10 lookups, 100 ms, NaN ms"},
		{"slower than all bounds", SampleInterval, func() { lookups.Observe(7) },
			"0 events, 0.2 lookups, 100 ms, NaN ms"},
		{"the process was paused", time.Minute, func() { f.Events += 1000 }, "NaN events, NaN lookups, NaN ms, NaN ms"},
	} {
		tt.update()
		f.Lookups = lookups.Snapshot()
		before := now
		now = now.Add(tt.after)
		h.add(now, f)
		got := h.Since(before.Add(-time.Nanosecond))
		if len(got) == 0 || describe(got[len(got)-1]) != tt.want || !got[len(got)-1].At.Equal(now) {
			t.Errorf("%s: got %+v, want %s", tt.name, got, tt.want)
		}
		if got := h.Since(now); len(got) != 0 {
			t.Errorf("%s: got %d points after the last one, want none", tt.name, len(got))
		}
	}
}

func TestRecorder_TokenRatesCoverOnlyTheLastInterval(t *testing.T) {
	var h Recorder
	start := time.Unix(1e9, 0)
	h.add(start, Counters{PromptTokens: 9000, FoundTokens: 9000})
	h.add(start.Add(SampleInterval), Counters{PromptTokens: 10000, FoundTokens: 9250})
	points := h.Since(time.Time{})
	if p := points[0]; !math.IsNaN(p.PromptTokens) || !math.IsNaN(p.FoundTokens) {
		t.Errorf("first point: got %g of %g tokens/s, want NaN for both", p.FoundTokens, p.PromptTokens)
	}
	if p := points[1]; p.PromptTokens != 200 || p.FoundTokens != 50 {
		t.Errorf("second point: got %g of %g tokens/s, want 50 of 200", p.FoundTokens, p.PromptTokens)
	}
}

func TestRecorder_KeepsP2PLookupsApart(t *testing.T) {
	var h Recorder
	start := time.Unix(1e9, 0)
	h.add(start, Counters{P2PLookups: 100, P2PHits: 100})
	h.add(start.Add(SampleInterval), Counters{P2PLookups: 200, P2PHits: 125})
	s := SeriesOf(h.Since(time.Time{}))
	if !math.IsNaN(float64(s.P2PLookups[0])) || !math.IsNaN(float64(s.P2PHits[0])) {
		t.Errorf("first point: got %g hits of %g lookups/s, want NaN for both", s.P2PHits[0], s.P2PLookups[0])
	}
	if s.P2PLookups[1] != 20 || s.P2PHits[1] != 5 || s.Lookups[1] != 0 {
		t.Errorf("second point: got %g hits of %g lookups/s, and %g by routers; want 5 of 20, and 0",
			s.P2PHits[1], s.P2PLookups[1], s.Lookups[1])
	}
}

func TestRecorder_KeepsOneHour(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var (
			h Recorder
			f Counters
		)
		began := time.Now()
		go h.Run(t.Context(), func() Counters { f.Events += 10; return f })
		time.Sleep(2*time.Hour + time.Second)
		all := h.Since(time.Time{})
		if len(all) != MaxPoints || all[0].At.Sub(began) != time.Hour+SampleInterval ||
			all[MaxPoints-1].At.Sub(began) != 2*time.Hour {
			t.Fatalf("got %d points from %s to %s, want %d that cover the second hour",
				len(all), all[0].At.Sub(began), all[len(all)-1].At.Sub(began), MaxPoints)
		}
		for _, p := range all {
			if p.Events != 2 || !math.IsNaN(p.LookupMs) {
				t.Fatalf("got %+v, want 2 events per second and no lookup latency", p)
			}
		}
		rest := h.Since(all[MaxPoints-3].At)
		first := all[MaxPoints-2]
		startsElsewhere := len(rest) > 0 && rest[0] != first && describe(rest[0]) != describe(first)
		if len(rest) != 2 || startsElsewhere {
			t.Errorf("got %+v, want the last two points", rest)
		}
	})
}
