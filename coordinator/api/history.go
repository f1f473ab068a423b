package api

import (
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/httpapi/history"
	"github.com/kvctrl/kvctrl/registry"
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
func (s *Server) historyStats() history.Counters {
	counters := history.Counters{
		Events:  s.opts.Directory.BatchStats().Applied,
		Commits: s.eventCommits.Snapshot(),
		Lookups: s.Counters.Seconds("/query", "/directory/lookup", "/directory/match", "/directory/blend-lookup"),
		Storage: s.storageSample(),
		Marks:   s.historyMarks(),
	}
	if s.opts.Kafka != nil { // Only the leader consumes events.
		counters.Commits = s.opts.Node.Counters().CommitSeconds
	}
	if report := s.hitRateReport(); report != nil {
		counters.Fleet = report.LastMinute
	}
	return counters
}

// storageSample sums up the L2 pools. It uses the limits that this replica knows, so that sampling sends no requests.
func (s *Server) storageSample() *history.Storage {
	dir := s.opts.Directory
	pools := evict.ListPools(dir.Chunks(), dir.Capacities())
	if len(pools) == 0 {
		return nil
	}
	var report l2policy.Report
	if s.opts.Commander != nil {
		report = s.opts.Commander.LocalStorageReport()
	}
	var sample history.Storage
	for i, limit := range l2policy.PoliciesOf(report).Limits(evict.Describe(dir, pools)) {
		pool := pools[i]
		if limit.Bytes == 0 {
			sample.Unlimited += pool.Bytes
			continue
		}
		sample.Used += pool.Bytes
		sample.Limit += limit.Bytes
		ratio := float64(pool.Bytes) / float64(limit.Bytes)
		if (sample.Fullest == nil || ratio > *sample.Fullest) && s.isMounted(pool) {
			sample.Fullest = &ratio
		}
	}
	return &sample
}

// historyMarks returns the newest drains, and the starts of the running MP servers. A server's incarnation is its start
// time in Unix seconds. Unlike a registration, it changes only with the process.
func (s *Server) historyMarks() (marks []history.Mark) {
	isDrain := func(job *directory.Job) bool { return job.Kind == registry.CommandDrain }
	for _, job := range s.opts.Directory.NewestJobs(isDrain, history.MaxMarks) {
		marks = append(marks,
			history.Mark{Kind: history.MarkDrain, Subject: job.Server.ID, Time: int64(job.Created) / 1000})
	}
	for _, server := range s.opts.Directory.ActiveReporters() {
		marks = append(marks,
			history.Mark{Kind: history.MarkStart, Subject: server.Instance, Time: server.Incarnation * 1000})
	}
	return marks
}
