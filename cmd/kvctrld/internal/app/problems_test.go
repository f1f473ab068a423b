package app

import (
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/backup"
	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

func codesOf(findings []problem.Finding) (codes []string) {
	for _, f := range findings {
		codes = append(codes, f.Code)
	}
	return codes
}

func TestBackupProblems(t *testing.T) {
	for name, tt := range map[string]struct {
		stats      backup.Stats
		isReported bool
	}{
		"disabled":                 {backup.Stats{}, false},
		"has recovered":            {backup.Stats{Interval: time.Hour, Failures: 9}, false},
		"failed once":              {backup.Stats{Interval: time.Hour, ConsecutiveFailures: 1}, false},
		"the retry failed too":     {backup.Stats{Interval: time.Hour, ConsecutiveFailures: 2}, true},
		"slower than its interval": {backup.Stats{Interval: time.Minute, Running: 5 * time.Minute}, false},
		"hangs":                    {backup.Stats{Interval: time.Minute, Running: time.Hour}, true},
	} {
		if got := backupProblems(tt.stats); (len(got) > 0) != tt.isReported {
			t.Errorf("%s: got %v, want a report: %t", name, got, tt.isReported)
		}
	}
}

// A failure that happens once, or that has stopped, raises nothing.
func TestProblems_OnlyRecurringFailuresAreReported(t *testing.T) {
	all := []string{"event_backlog", "invalid_messages", "task_panics"}
	for name, tt := range map[string]struct {
		failsAt func(second int) bool
		want    []string
	}{
		"never":            {func(int) bool { return false }, nil},
		"once":             {func(second int) bool { return second == 570 }, nil},
		"until recently":   {func(second int) bool { return second < 500 }, nil},
		"every 30 seconds": {func(second int) bool { return second%30 == 0 }, all},
	} {
		var tracker problem.Tracker
		var stats ingest.Stats
		var latest panics.Panic
		var got []problem.Finding
		for second := 0; second <= 600; second += 2 {
			now := time.Unix(1e9+int64(second), 0)
			stats.QueueBytes, stats.QueueMaxBytes = 10, 100
			if tt.failsAt(second) {
				stats.QueueBytes, stats.LastBadFrame.At, latest.At = 90, now, now
			}
			got = tracker.Lasting(slices.Concat(ingestProblems(stats, now), taskProblems(latest, now)), now)
		}
		if !slices.Equal(codesOf(got), tt.want) {
			t.Errorf("%s: got %v, want %v", name, codesOf(got), tt.want)
		}
	}
}
