package reports

import (
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// StallTime is how long events may fail to arrive, as during the restart of a replica or a load balancer.
	StallTime = time.Minute
	// lossTime is the longest period whose events a broken connection can take with it.
	lossTime = 30 * time.Second
)

// Worker is what the reports of a worker's current process show.
type Worker struct {
	// ChunkSize and ProbeKey are those of pluginwire.Report.
	ChunkSize int
	ProbeKey  registry.Key
	// Disk and Ranks are those of the last report. They must not be modified.
	Disk  *pluginwire.Disk
	Ranks []int64
	// Uptime is the age of the process at that report.
	Uptime time.Duration
	// IsUnused is true if its engine has served no request, and it has sent no event.
	IsUnused bool
	// Missing counts the cache events that the worker has sent to the locations that have been stalled for at least
	// StallTime. Stalled is the time since the first of them.
	Missing int64
	Stalled time.Duration
	// IsBlocked is false if the missing events may just be the last ones before the worker became idle.
	IsBlocked bool
}

// watch follows the reports of one process, for as long as it stays registered. Its times are the process's uptime.
type watch struct {
	report     pluginwire.Report
	heard      time.Time
	registered registry.Micros
	streams    map[string]stream // by location
}

// stream compares the sequence numbers of one location.
type stream struct {
	sent, applied int64
	// settled is what the worker had sent when applied last changed. Only later events can be missing: a full sync
	// replaces the earlier ones without advancing applied.
	settled int64
	// firstMissing and lastMissing are the times of the first and the last report that added missing events.
	firstMissing, lastMissing time.Duration
}

// observe returns the watch after a report. w may be nil. canApply is false while no worker's events can be applied.
func (w *watch) observe(report pluginwire.Report, info registry.WorkerInfo, canApply bool, now time.Time) *watch {
	isSameRun := w != nil && w.report.Run == report.Run
	if isSameRun && report.UptimeMs < w.report.UptimeMs {
		return w
	}
	next := &watch{report: report, heard: now, registered: info.Registered, streams: map[string]stream{}}
	uptime := next.uptime()
	for location, sent := range report.Events {
		applied := appliedEvents(info, location)
		s := stream{sent: sent, applied: sent, settled: sent}
		switch {
		case isSameRun && w.registered == info.Registered:
			s = w.streams[location]
		case !isSameRun && uptime <= hitrate.Window && info.SyncState == registry.SyncNone:
			// A new process starts at 0, unless a full sync replaces its earlier events, as after a restore.
			s = stream{}
		}
		switch {
		case applied >= sent || applied != s.applied || !canApply:
			s = stream{applied: applied, settled: sent}
		case sent > s.sent && s.sent == s.settled:
			s.firstMissing, s.lastMissing = uptime, uptime
		case sent > s.sent:
			s.lastMissing = uptime
		}
		s.sent = sent
		next.streams[location] = s
	}
	return next
}

func appliedEvents(info registry.WorkerInfo, location string) int64 {
	for _, l := range info.Locations {
		if l.Location == location {
			return l.NextSeq
		}
	}
	return 0
}

func (w *watch) uptime() time.Duration { return uptimeOf(w.report) }

// worker returns what the watch shows. info is current, so a stall ends as soon as an event has been applied.
func (w *watch) worker(info registry.WorkerInfo) Worker {
	result := Worker{ChunkSize: w.report.ChunkSize, ProbeKey: registry.Key(w.report.ProbeKey), Disk: w.report.Disk,
		Ranks: w.report.Ranks, Uptime: w.uptime(), IsUnused: w.report.Usage != nil && w.report.Usage.Requests == 0}
	for location, s := range w.streams {
		result.IsUnused = result.IsUnused && s.sent == 0
		stalled := w.uptime() - s.firstMissing
		if s.sent <= s.settled || stalled < StallTime || appliedEvents(info, location) != s.applied {
			continue
		}
		result.Missing += s.sent - s.settled
		result.Stalled = max(result.Stalled, stalled)
		result.IsBlocked = result.IsBlocked || s.applied == 0 || s.lastMissing-s.firstMissing >= lossTime
	}
	return result
}
