package failing

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// load is what happens to the commands of a member in each second of a phase.
type load struct {
	seconds                             int
	succeeded, failed, expired, refused int
	every                               int // if set, commands fail or are refused only in every nth second
}

func (l load) run(tracker *Tracker, start time.Time) (end time.Time) {
	for i := range l.seconds {
		now := start.Add(time.Duration(i) * time.Second)
		for range l.succeeded {
			tracker.Succeeded("a", now)
		}
		if i%max(l.every, 1) != 0 {
			continue
		}
		for range l.failed {
			tracker.Failed("a", "no_effect", now)
		}
		for range l.expired {
			tracker.Expired("a", now)
		}
		for range l.refused {
			tracker.Rejected("a", now)
		}
	}
	return start.Add(time.Duration(l.seconds) * time.Second)
}

func TestFindings(t *testing.T) {
	const busy, failed = "refused as busy", "have failed, the latest with no_effect"
	healthy := load{seconds: 60, succeeded: 400}
	slow := load{seconds: 30, succeeded: 5, expired: 15}
	flood := load{seconds: 30, succeeded: 400, refused: 1}
	for _, tt := range []struct {
		name   string
		phases []load
		want   string // "" for no finding
	}{
		{"healthy", []load{healthy}, ""},
		{"slower than its router", []load{slow}, busy},
		{"slower than a router with batches", []load{{seconds: 60, succeeded: 1, expired: 15, every: 5}}, busy},
		{"sample of a flood's refusals", []load{healthy, flood}, busy},
		{"failures", []load{healthy, {seconds: 20, succeeded: 1, failed: 2}}, failed},
		{"failures of a slow client", []load{{seconds: 60, failed: 1, every: 5}}, failed},
		{"rare failures", []load{healthy, {seconds: 41, failed: 1, every: 10}}, failed},
		{"very rare failures", []load{{seconds: 3000, failed: 1, every: 600}}, failed},
		{"rare expiries", []load{{seconds: 300, expired: 1, every: 60}}, busy},
		{"success after rare failures", []load{{seconds: 300, failed: 1, every: 60}, {seconds: 1, succeeded: 1}}, ""},
		{"end of rare failures", []load{{seconds: 41, failed: 1, every: 10}, {seconds: 50}}, ""},
		{"unrelated failures", []load{{seconds: 20_000, failed: 1, every: 4000}}, ""},
		{"rare refusals", []load{{seconds: 60, succeeded: 400, refused: 3, every: 4}}, ""},
		{"minority of failures", []load{{seconds: 60, succeeded: 10, failed: 3, expired: 3}}, ""},
		{"an operator's mistakes", []load{{seconds: 30, failed: 1, every: 8}}, ""},
		{"burst", []load{{seconds: 10, refused: 1000, expired: 100}}, ""},
		{"some time after a burst", []load{{seconds: 10, refused: 1000}, {seconds: 10}}, ""},
		{"burst after rare failures",
			[]load{{seconds: 25, succeeded: 5, failed: 1}, {seconds: 3, refused: 1000}}, ""},
		{"recovery from slowness", []load{slow, {seconds: 12, succeeded: 5}}, ""},
		{"recovery from a flood", []load{flood, {seconds: 8, succeeded: 400}}, ""},
		{"end of all commands", []load{slow, {seconds: 15}}, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var tracker Tracker
			now := time.Unix(1_800_000_000, 0)
			for _, phase := range tt.phases {
				now = phase.run(&tracker, now)
			}
			tracker.Succeeded("other", now)
			got := tracker.Findings(problem.EngineCommandsFail, problem.Engine, "its commands", now)
			if tt.want == "" && len(got) > 0 {
				t.Errorf("got %+v, want no finding", got)
			}
			if tt.want != "" && (len(got) != 1 || got[0].Name != "a" || !strings.Contains(got[0].Detail, tt.want)) {
				t.Errorf("got %+v, want one finding for a, with %q", got, tt.want)
			}
		})
	}
}

func TestTracker_ForgetsIdleMembers(t *testing.T) {
	var tracker Tracker
	now := time.Unix(1_800_000_000, 0)
	tracker.Rejected("gone", now)
	tracker.Succeeded("a", now.Add(2*time.Hour))
	if got := len(tracker.members); got != 1 {
		t.Errorf("got %d members, want 1", got)
	}
}
