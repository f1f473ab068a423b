package lifecycle

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// A burst of pins and then a clear arrive at once, with the same timeout, and the member takes a second for each.
func TestQueue_OnlyAFloodYieldsToAClear(t *testing.T) {
	for name, tt := range map[string]struct {
		pins      int
		timeout   time.Duration
		clearRuns bool
		pinsRun   int
	}{
		"too few for a flood": {pins: minFlood - 2, timeout: 7500 * time.Millisecond, pinsRun: 8},
		"smallest flood":      {pins: minFlood - 1, timeout: 7500 * time.Millisecond, pinsRun: 6, clearRuns: true},
		"burst that fits":     {pins: 40, timeout: 40500 * time.Millisecond, pinsRun: 40, clearRuns: true},
	} {
		t.Run(name, func(t *testing.T) {
			qs := queues{}
			now := time.Now()
			job := Job{Kind: registry.CommandPin, Tokens: 1, Timeout: tt.timeout}
			var entries []*entry
			for range tt.pins {
				entries = append(entries, qs.join(job, now))
			}
			job.Kind = registry.CommandClear
			job.Tokens = 0
			entries = append(entries, qs.join(job, now))

			ran := map[registry.CommandKind]int{}
			for _, e := range entries {
				if now.After(e.expires) || e.mustYield(now) {
					qs.leave(e, expired, now)
					continue
				}
				now = now.Add(time.Second)
				qs.leave(e, served, now)
				ran[e.class.kind]++
			}
			if ran[registry.CommandPin] != tt.pinsRun || (ran[registry.CommandClear] == 1) != tt.clearRuns {
				t.Errorf("got %v, want %d pins, and the clear: %t", ran, tt.pinsRun, tt.clearRuns)
			}
			if len(qs) > 0 {
				t.Errorf("got %d queues, want none", len(qs))
			}
		})
	}
}

// A few clients keep a slow member busy. However many commands they have sent, they are no flood.
func TestQueue_ShortQueueNeverYields(t *testing.T) {
	qs := queues{}
	now := time.Now()
	pin := Job{Kind: registry.CommandPin, Tokens: 1, Timeout: 1500 * time.Millisecond}
	first := qs.join(pin, now)
	for range 2 * minFlood {
		next := qs.join(pin, now)
		now = now.Add(time.Second)
		qs.leave(qs.join(pin, now), expired, now)
		qs.leave(first, served, now)
		first = next
	}
	qs.join(Job{Kind: registry.CommandClear, Timeout: pin.Timeout}, now)
	if first.mustYield(now) {
		t.Error("got a pin that yields, want it to run")
	}
}
