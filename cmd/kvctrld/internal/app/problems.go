package app

import (
	"time"

	"github.com/kvctrl/kvctrl/cluster/backup"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// This file reports the failures of the components that the REST servers cannot see. Each detail continues a sentence
// that begins with the replica's name.

const (
	// recurrenceWindow is how long a failed message or task counts as a current condition. It is reported only if it
	// recurs until the normal time of its problem has passed.
	recurrenceWindow = time.Minute
	// minBackupStall is how long a backup may take, however short the interval between backups is.
	minBackupStall = 15 * time.Minute
)

// backupProblems reports scheduled backups that fail or hang. One failure can be routine, as during a restore, and the
// schedule retries it within seconds.
func backupProblems(stats backup.Stats) []problem.Finding {
	switch {
	case stats.Running > max(stats.Interval, minBackupStall):
		return []problem.Finding{problem.BackupsFailing.Newf("has been writing a scheduled backup for %s",
			replica.Ago(stats.Running)).WithAdvice("check that the volume of its --backup-dir responds")}
	case stats.ConsecutiveFailures > 1:
		return []problem.Finding{problem.BackupsFailing.Newf("cannot write scheduled backups: %s", stats.LastError)}
	}
	return nil
}

// ingestProblems reports worker messages that are invalid, or that arrive faster than they are committed.
func ingestProblems(stats ingest.Stats, now time.Time) (found []problem.Finding) {
	if 2*stats.QueueBytes > stats.QueueMaxBytes {
		found = append(found, problem.EventBacklog.New("receives cache events faster than it can commit them"))
	}
	if bad := stats.LastBadFrame; now.Sub(bad.At) < recurrenceWindow {
		found = append(found, problem.InvalidMessages.Newf(
			"keeps receiving invalid messages on its %s, most recently from %s (%s)",
			bad.Socket, bad.From, bad.Reason))
	}
	return found
}

// taskProblems reports tasks that keep panicking.
func taskProblems(latest panics.Panic, now time.Time) []problem.Finding {
	if now.Sub(latest.At) >= recurrenceWindow {
		return nil
	}
	return []problem.Finding{problem.TaskPanics.Newf("keeps running into a bug, most recently in %q", latest.Task)}
}
