package hitrate

import (
	"math"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file detects failing L2 stores. LMCache has no counter for them, and a server with a full disk reports itself as
// healthy. It does count the objects that it has submitted and those that it has stored. The difference is the sum of
// the failed objects and those in flight, so the task is to tell the two apart.

const (
	// storeDeadline is the time after which a store that has not completed counts as failed.
	storeDeadline = 15 * time.Second
	// storeWindow is the period over which failures are counted. They are reported only while the latest is younger
	// than storeRecovery.
	storeWindow   = 5 * time.Minute
	storeRecovery = time.Minute
	// Fewer failures are noise.
	minFailedStores       = 8
	minFailedStorePercent = 1
)

// storeCounters are a server's counters of L2 stores, summed over its adapters and tenants.
type storeCounters struct {
	submitted, completed                 int64 // objects; completed excludes failures
	submittedRequests, completedRequests int64 // completedRequests includes failures
	// peerRequests is the part of completedRequests that went to P2P peers, which succeed without storing anything.
	peerRequests int64
}

// field returns the field that one of LMCache's counters fills, or nil for any other metric.
func (c *storeCounters) field(metric []byte) *int64 {
	switch string(metric) {
	case lmcachePrefix + "l2_store_submitted_objects_chunks_total":
		return &c.submitted
	case lmcachePrefix + "l2_store_completed_objects_chunks_total":
		return &c.completed
	case lmcachePrefix + "l2_store_submitted_requests_total":
		return &c.submittedRequests
	case lmcachePrefix + "l2_store_completed_requests_total":
		return &c.completedRequests
	}
	return nil
}

// unfinished returns the number of objects that have failed or are in flight.
func (c storeCounters) unfinished() int64 { return c.submitted - c.completed }

// isQuiet reports whether the server has stored something, and has no request in flight.
func (c storeCounters) isQuiet() bool {
	return c.submittedRequests > 0 && c.submittedRequests == c.completedRequests
}

// storeHistory holds the recent counters of one server process.
type storeHistory struct {
	started float64
	samples []storeSample // oldest first
	// failed is a lower bound of the objects that the process has failed to store. It last grew at failedAt.
	failed   int64
	failedAt time.Time
}

type storeSample struct {
	storeCounters
	at time.Time
	// stillUnfinished is the lowest number of unfinished objects in this scrape and all later ones.
	stillUnfinished int64
	// maxFailed is an upper bound of the objects that had failed by then. It is unknown until the next scrape.
	maxFailed int64
}

// add records a reading, and returns the recent failures if they are worth reporting.
func (h *storeHistory) add(now time.Time, r *reading) (failures figures.StoreFailures, failing bool) {
	current := r.l2Stores
	if n := len(h.samples); n > 0 {
		if restarted := h.started != r.started || current.submitted < h.samples[n-1].submitted; restarted {
			*h = storeHistory{}
		}
	}
	for len(h.samples) > 2 && now.Sub(h.samples[0].at) > storeWindow {
		h.samples = h.samples[1:]
	}
	if len(h.samples) > 0 {
		h.updateBounds(now, current)
	}
	h.started = r.started
	h.samples = append(h.samples,
		storeSample{storeCounters: current, at: now, stillUnfinished: current.unfinished(), maxFailed: math.MaxInt64})

	failures.Failed = max(h.failed-h.samples[0].maxFailed, 0)
	failures.Submitted = current.submitted - h.samples[0].submitted
	// Each adapter gets the same objects, so the peers' share of the requests is also their share of the objects.
	if requests := current.completedRequests - h.samples[0].completedRequests; requests > 0 {
		peerShare := float64(current.peerRequests-h.samples[0].peerRequests) / float64(requests)
		failures.Submitted = max(int64(math.Round(float64(failures.Submitted)*(1-peerShare))), failures.Failed)
	}
	isRecent := now.Sub(h.failedAt) < storeRecovery
	isNoise := failures.Failed < minFailedStores || 100*failures.Failed < minFailedStorePercent*failures.Submitted
	return failures, isRecent && !isNoise
}

// updateBounds applies a new scrape to the bounds of the failed objects.
//
// LMCache reads its counters one after the other while stores change them. A scrape is therefore occasionally
// inconsistent, with too many or too few unfinished objects, and no bound may rely on a single one.
func (h *storeHistory) updateBounds(now time.Time, current storeCounters) {
	previous := h.samples[len(h.samples)-1]
	maxFailed := max(previous.unfinished(), current.unfinished(), 0)
	failed := h.failed
	for i := range h.samples {
		earlier := &h.samples[i]
		earlier.stillUnfinished = min(earlier.stillUnfinished, current.unfinished())
		earlier.maxFailed = min(earlier.maxFailed, maxFailed)
		overdue := now.Sub(earlier.at) >= storeDeadline
		if earlier.isQuiet() && (current.isQuiet() || overdue) {
			// Nothing was in flight then, so the objects that have stayed unfinished since have failed.
			failed = max(failed, earlier.stillUnfinished)
		}
		if overdue {
			// Everything that was submitted by then should have completed by now.
			failed = max(failed, earlier.submitted-current.completed)
		}
	}
	// A slow store may have completed after all.
	failed = min(failed, maxFailed)
	if failed > h.failed {
		h.failedAt = now
	}
	h.failed = failed
}
