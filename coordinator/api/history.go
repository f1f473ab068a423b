package api

import (
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// commitBuckets are the upper bounds of the commit latency in the web UI's chart, in seconds.
var commitBuckets = []float64{.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10}

// observeEventCommit records how long cache events waited for their commit. Unlike Raft's commit latency, this is known
// on followers too. err is the outbox's result.
func (s *Server) observeEventCommit(receivedAt time.Time, err error) {
	switch waited := time.Since(receivedAt); {
	case err == nil:
		s.eventCommits.Observe(waited.Seconds())
	case errors.Is(err, outbox.ErrQueued):
		s.eventCommits.Observe(max(waited, s.opts.Outbox.Stats().Waiting).Seconds())
	}
}

// historyStats returns the values from which the web UI's charts are computed.
func (s *Server) historyStats() replica.HistoryCounters {
	counters := replica.HistoryCounters{
		Events:  s.opts.Directory.BatchStats().Applied,
		Commits: s.eventCommits.Snapshot(),
		Lookups: s.Counts.Seconds("/query", "/directory/lookup", "/directory/match", "/directory/blend-lookup"),
	}
	if s.opts.Kafka != nil { // Only the leader consumes events.
		counters.Commits = s.opts.Node.Counters().CommitSeconds
	}
	if report := s.hitRateReport(); report != nil {
		counters.Fleet = report.LastMinute
	}
	return counters
}
