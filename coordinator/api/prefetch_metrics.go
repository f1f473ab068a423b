package api

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// prefetchMetricPrefix is the common prefix of the names of LMCache's prefetch metrics.
const prefetchMetricPrefix = "lmcache_coordinator_prefetch_"

// prefetchAbandonTimeout is the time after which a prefetch counts as abandoned if no status poll has reported its
// completion. The value is LMCache's.
const prefetchAbandonTimeout = 10 * time.Minute

// maxPendingPrefetches bounds the number of prefetches that a prefetchTracker follows until their completion.
const maxPendingPrefetches = 100_000

// prefetchID identifies a prefetch by its MP server and the request ID that this server assigned.
type prefetchID struct{ serverID, requestID string }

// prefetchTracker computes LMCache's prefetch metrics from the submissions and status polls at this replica. It learns
// that a prefetch has completed only if a client polls the status through this replica. It is safe for concurrent use.
type prefetchTracker struct {
	submissions       *prometheus.CounterVec // prefetch requests, by result
	polls             *prometheus.CounterVec // status polls, by result
	keysRequested     prometheus.Counter     // keys that completed prefetches have requested
	keysFound         prometheus.Counter     // keys that completed prefetches have loaded
	chunksPerRequest  *histogram.Histogram
	submitSeconds     *histogram.Histogram // time until the MP server accepted a prefetch
	completionSeconds *histogram.Histogram // time from a submission to the poll that reported its completion

	mu        sync.Mutex               // guards the following fields
	pending   map[prefetchID]time.Time // submission time of each prefetch that is not known to have ended
	abandoned int                      // total number of prefetches that exceeded prefetchAbandonTimeout
	lastSweep time.Time                // when sweepAbandoned last scanned pending
}

// newPrefetchTracker returns an empty tracker and registers its counters with factory. Server.prefetchMetrics exports
// the tracker's other metrics.
func newPrefetchTracker(factory promauto.Factory) *prefetchTracker {
	counterByResult := func(nameSuffix, help string, results ...string) *prometheus.CounterVec {
		counterOpts := prometheus.CounterOpts{Name: prefetchMetricPrefix + nameSuffix, Help: help}
		vec := factory.NewCounterVec(counterOpts, []string{"result"})
		for _, result := range results {
			vec.WithLabelValues(result) // Export each series from the start.
		}
		return vec
	}
	return &prefetchTracker{
		submissions: counterByResult("requests_submitted_total",
			"Number of prefetch requests, by result: submitted, noop (the prompt is shorter than one chunk), "+
				"unknown_server or server_error.",
			"submitted", "noop", "unknown_server", "server_error"),
		polls: counterByResult("status_polls_total",
			"Prefetch status polls, by result: pending, completed, unknown_request, server_error.",
			"pending", "completed", "unknown_request", "server_error"),
		keysRequested: factory.NewCounter(prometheus.CounterOpts{
			Name: prefetchMetricPrefix + "keys_requested_total",
			Help: "Number of keys requested by completed prefetches.",
		}),
		keysFound: factory.NewCounter(prometheus.CounterOpts{
			Name: prefetchMetricPrefix + "keys_found_total",
			Help: "Number of keys that prefetches found in L2 and loaded into L1. Divide by the number of requested " +
				"keys for the prefetch hit rate.",
		}),
		chunksPerRequest:  histogram.New(chunkCountBuckets...),
		submitSeconds:     histogram.New(.001, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30),
		completionSeconds: histogram.New(.1, .25, .5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600),
		pending:           map[prefetchID]time.Time{},
	}
}

// recordSubmission counts a prefetch that an MP server has accepted after the given latency, and starts tracking it as
// pending.
func (p *prefetchTracker) recordSubmission(serverID string, outcome client.Submitted, latency time.Duration,
	now time.Time) {
	p.chunksPerRequest.Observe(float64(outcome.Chunks))
	p.submitSeconds.Observe(latency.Seconds())
	if outcome.Status == "noop" {
		p.submissions.WithLabelValues("noop").Inc()
		return
	}
	p.submissions.WithLabelValues("submitted").Inc()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sweepAbandoned(now)
	if outcome.ID != "" && len(p.pending) < maxPendingPrefetches {
		p.pending[prefetchID{serverID: serverID, requestID: outcome.ID}] = now
	}
}

// recordPoll counts a status poll with its result label. The results "completed" and "unknown_request" end the tracking
// of the prefetch. The key counts are used only for the first "completed" of a pending prefetch.
func (p *prefetchTracker) recordPoll(id prefetchID, result string, keysRequested, keysFound int64, now time.Time) {
	p.polls.WithLabelValues(result).Inc()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sweepAbandoned(now)
	if submittedAt, isPending := p.pending[id]; isPending && result == "completed" {
		p.completionSeconds.Observe(now.Sub(submittedAt).Seconds())
		p.keysRequested.Add(float64(max(keysRequested, 0)))
		p.keysFound.Add(float64(max(keysFound, 0)))
	}
	if result == "completed" || result == "unknown_request" {
		delete(p.pending, id)
	}
}

// sweepAbandoned removes the pending prefetches that are older than prefetchAbandonTimeout, and counts them as
// abandoned. It scans at most once per second, because the map stays full if clients never poll. The caller holds mu.
func (p *prefetchTracker) sweepAbandoned(now time.Time) {
	if now.Sub(p.lastSweep).Abs() < time.Second {
		return
	}
	p.lastSweep = now
	before := len(p.pending)
	maps.DeleteFunc(p.pending, func(_ prefetchID, submittedAt time.Time) bool {
		return now.Sub(submittedAt) > prefetchAbandonTimeout
	})
	p.abandoned += before - len(p.pending)
}

// counts returns the number of pending prefetches of each MP server, and the total number of abandoned prefetches.
func (p *prefetchTracker) counts(now time.Time) (pendingByServer map[string]int, abandoned int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sweepAbandoned(now)
	pendingByServer = map[string]int{}
	for id := range p.pending {
		pendingByServer[id.serverID]++
	}
	return pendingByServer, p.abandoned
}

// prefetchMetrics returns the prefetch metrics that are computed at scrape time: the pending and abandoned prefetches,
// and the histograms.
func (s *Server) prefetchMetrics() []metricFamily {
	tracker := s.prefetches
	exportHistogram := func(nameSuffix, help string, h *histogram.Histogram) []metricFamily {
		return histogramFamilies(prefetchMetricPrefix+nameSuffix, help, nil,
			func(_ *planeSample, emit func(histogram.Snapshot, ...string)) { emit(h.Snapshot()) })
	}
	inFlight := gaugeVec(prefetchMetricPrefix+"requests_in_flight", "instance_id",
		"Number of prefetches submitted to each MP server that no status poll has reported as completed yet.",
		func(*planeSample) map[string]int {
			pendingByServer, _ := tracker.counts(s.opts.Now())
			return pendingByServer
		})
	abandoned := counter(prefetchMetricPrefix+"requests_abandoned_total",
		"Number of prefetches that no status poll reported as completed within 10 minutes, because the client "+
			"stopped polling or the MP server left.",
		func(*planeSample) int {
			_, total := tracker.counts(s.opts.Now())
			return total
		})
	return slices.Concat(
		[]metricFamily{inFlight, abandoned},
		exportHistogram("chunks_requested_per_request", "Number of chunks per prefetch request.",
			tracker.chunksPerRequest),
		exportHistogram("submit_duration_seconds", "Time for an MP server to accept a prefetch request.",
			tracker.submitSeconds),
		exportHistogram("completion_duration_seconds",
			"Time from submitting a prefetch until a status poll first reports its completion. Includes the client's "+
				"polling interval.",
			tracker.completionSeconds),
	)
}
