package hitrate

import (
	"errors"
	"slices"
	"testing"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

func TestMeter_ServerHitRates(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for _, id := range []string{"warm", "cold", "idle"} {
			f.start(id, withoutP2P)
		}
		f.settle()
		for i := range 70 * 12 { // 70 minutes, with a new leader halfway
			if i == 500 {
				f.elect(1)
			}
			f.serve("warm", 500, 400)
			f.serve("cold", 100, 10)
			time.Sleep(5 * time.Second)
		}
		activity := f.settle().Activity
		for id, want := range map[string]float64{"warm": 0.8, "cold": 0.1} {
			if got := activity.Served(id); got == nil || *got != want {
				t.Errorf("%s: got the hit rate %v, want %v", id, got, want)
			}
		}
		if activity.Served("idle") != nil || activity.History("unknown") != nil {
			t.Error("got figures for a server without lookups")
		}
		h := activity.History("warm")
		if n := len(h.Time); n < 55 || n > 61 || !slices.IsSorted(h.Time) ||
			time.Since(time.UnixMilli(h.Time[0])) > 61*time.Minute {
			t.Fatalf("got the times %v, want one per minute of the last hour", h.Time)
		}
		for i := range len(h.Time) - 1 {
			if *h.Served[i] != 0.8 || *h.Requested[i] < 85 || *h.Requested[i] > 115 {
				t.Errorf("sample %d: got a hit rate of %v at %v tokens/s, want 0.8 at 100", i, *h.Served[i],
					*h.Requested[i])
			}
		}

		// The time without scrapes is a gap, and the counts from it do not appear as a spike.
		f.change("warm", func(s *fakeServer) { s.failure = errors.New("connection refused") })
		f.serve("warm", 1e6, 0)
		time.Sleep(3 * figures.Window)
		activity = f.settle().Activity
		h = activity.History("warm")
		if activity.Served("warm") != nil || h.Requested[len(h.Time)-1] != nil {
			t.Error("got current figures for a server that cannot be scraped")
		}
		f.change("warm", func(s *fakeServer) { s.failure = nil })
		time.Sleep(figures.Window)
		h = f.settle().Activity.History("warm")
		isSpike := func(tokens *float64) bool { return tokens != nil && *tokens > 115 }
		if !slices.Contains(h.Requested, nil) || slices.ContainsFunc(h.Requested, isSpike) {
			t.Error("got no gap, or a spike, after the outage")
		}
	})
}
