package hitrate

import (
	"bytes"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file detects the failures that a server counts while it reports itself as healthy. A full cache has some of them
// too: LMCache evicts once a second, so a burst can find no room, and a chunk can be evicted between its lookup and its
// load. Failures are therefore reported only if they persist, and are a large share of the attempts.

const (
	// failureWindow is the period over which failures are counted. It covers at least the last two scrape intervals.
	failureWindow = 2 * time.Minute
	// minFailureSpan is the least time between the first and the last scrape that found new failures.
	minFailureSpan = 20 * time.Second
	minFailures    = 8
)

// minFailurePercent is the share of an operation's attempts that must fail. Only L1 stores fail often in a full cache.
var minFailurePercent = [figures.NumOperations]int64{figures.L1Store: 25, figures.L1Read: 5, figures.L2Load: 10}

// outcomes are a server's counters of each operation, in chunks, summed over models and tenants.
type outcomes [figures.NumOperations]outcome

type outcome struct{ succeeded, failed int64 }

// field returns the field that a sample of one of LMCache's counters adds to, or nil for any other sample.
func (o *outcomes) field(metric, labels []byte) *int64 {
	switch string(metric) {
	case writesMetric: // This includes loads.
		return &o[figures.L1Store].succeeded
	case lmcachePrefix + "l1_allocation_failure_chunks_total":
		return &o[figures.L1Store].failed
	case lmcachePrefix + "l1_read_chunks_total":
		return &o[figures.L1Read].succeeded
	case lmcachePrefix + "l1_read_failure_chunks_total":
		return &o[figures.L1Read].failed
	case lmcachePrefix + "l2_prefetch_load_completed_chunks_total":
		return &o[figures.L2Load].succeeded
	case lmcachePrefix + "l2_prefetch_failure_chunks_total":
		switch {
		case bytes.Contains(labels, []byte(`reason="l1_contended"`)): // Another request is loading the chunk.
			return nil
		case bytes.Contains(labels, []byte(`reason="l1_oom"`)):
			return &o[figures.L1Store].failed
		}
		return &o[figures.L2Load].failed
	}
	return nil
}

// failureHistory holds the recent counters of one server process.
type failureHistory struct {
	started float64
	samples []outcomeSample // oldest first
}

type outcomeSample struct {
	outcomes
	at time.Time
}

// add records a reading of a server, and returns the operations that are failing.
func (h *failureHistory) add(server string, now time.Time, r *reading) (failing []figures.Failures) {
	if h.started != r.started {
		*h = failureHistory{started: r.started}
	}
	h.samples = append(h.samples, outcomeSample{outcomes: r.outcomes, at: now})
	for len(h.samples) > 3 && now.Sub(h.samples[0].at) > failureWindow {
		h.samples = h.samples[1:]
	}
	for op := range figures.NumOperations {
		before, after := h.samples[0].outcomes[op], r.outcomes[op]
		failed := after.failed - before.failed
		attempted := failed + max(after.succeeded-before.succeeded, 0)
		if failed >= minFailures && 100*failed >= minFailurePercent[op]*attempted && h.persists(op) {
			failing = append(failing,
				figures.Failures{Server: server, Operation: op, Attempted: attempted, Failed: failed})
		}
	}
	return failing
}

// persists reports whether the failures of an operation were more than one burst.
func (h *failureHistory) persists(op figures.Operation) bool {
	var first, last time.Time
	for i := 1; i < len(h.samples); i++ {
		if h.samples[i].outcomes[op].failed <= h.samples[i-1].outcomes[op].failed {
			continue
		}
		last = h.samples[i].at
		if first.IsZero() {
			first = last
		}
	}
	return last.Sub(first) >= minFailureSpan
}
