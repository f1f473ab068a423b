package l1repair

import (
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// This file derives the number of keys that a server's L1 held when tracking began: the key count in a status sample
// (GET /status), minus the net stores up to that sample. The response does not say at which position of the event
// stream the server counted its keys. Each sample therefore yields a range, and the ranges are intersected.

// maxOpenWindows limits the samples that wait for later events. Further samples are ignored meanwhile.
const maxOpenWindows = 16

// statusSample is a sample, with the leader's times of its request and response.
type statusSample struct {
	plan.L1Census
	requested, received time.Time
}

func (s *statusSample) asEvidence() evidence.Sample {
	return evidence.Sample{
		Requested: s.requested, Received: s.received, ServerTime: s.ServerTime, ResidentKeys: s.ResidentKeys,
	}
}

// countRange is an inclusive range of key counts. It is empty if min > max.
type countRange struct{ min, max int64 }

// unboundedKeys is the range before any sample has narrowed it.
var unboundedKeys = countRange{min: 0, max: math.MaxInt64 / 2}

func (r countRange) intersect(other countRange) countRange {
	return countRange{min: max(r.min, other.min), max: min(r.max, other.max)}
}

// sampleWindow is the part of the event stream within which the server counted its keys for one sample. It begins at
// the last batch before the request, and ends with the first report that was certainly sent after the response.
type sampleWindow struct {
	statusSample
	// netStores is the range of keyClassifier.netStores within the window.
	netStores countRange
	// lastReportAt is when the leader applied the first batch of the window's last report, or zero until then.
	lastReportAt time.Time
	// lastReportSent is that report's send time by the server's clock, or 0 if unknown.
	lastReportSent registry.Micros
}

// endsBefore reports whether a batch follows the window's last report. The batches of a report share their send time.
// Without send times, they are assumed to arrive within directory.ReportLag.
func (w *sampleWindow) endsBefore(b *observedBatch) bool {
	if w.lastReportAt.IsZero() {
		return false
	}
	if b.sent != w.lastReportSent {
		return true
	}
	return b.sent == 0 && b.appliedAt.Sub(w.lastReportAt) >= directory.ReportLag
}

// initialKeyCounter bounds the number of keys that L1 held when tracking began.
type initialKeyCounter struct {
	// initialKeys is the intersection of the ranges from all closed windows.
	initialKeys countRange
	// syncedUntil is the leader's time up to which all events are known to have arrived.
	syncedUntil time.Time
	openWindows []*sampleWindow

	latestSample *statusSample
	// stream decides when a silent server has reported everything.
	stream evidence.Tracker
}

func newInitialKeyCounter() *initialKeyCounter {
	return &initialKeyCounter{initialKeys: unboundedKeys}
}

// addSample opens a window for a sample. netStores covers the batches that were applied before its request.
func (c *initialKeyCounter) addSample(sample statusSample, netStores int64) {
	c.stream.Sampled(sample.asEvidence())
	c.latestSample = &sample
	if len(c.openWindows) < maxOpenWindows {
		c.openWindows = append(c.openWindows, &sampleWindow{statusSample: sample,
			netStores: countRange{min: netStores, max: netStores}})
	}
}

// addBatch closes the windows that end before a batch, and widens the others. netStores includes the batch.
func (c *initialKeyCounter) addBatch(b *observedBatch, netStores int64) {
	c.stream.Reported(b.asEvidence())
	c.openWindows = slices.DeleteFunc(c.openWindows, func(w *sampleWindow) bool {
		if w.endsBefore(b) {
			c.closeWindow(w)
			return true
		}
		if w.asEvidence().Contradicts(b.asEvidence()) {
			return true // The end of the window cannot be found, so the sample is discarded.
		}
		w.netStores = countRange{min: min(w.netStores.min, netStores), max: max(w.netStores.max, netStores)}
		if w.lastReportAt.IsZero() && w.asEvidence().Precedes(b.asEvidence()) {
			w.lastReportAt = b.appliedAt
			w.lastReportSent = b.sent
		}
		return false
	})
}

// closeWindow narrows initialKeys with a complete window.
func (c *initialKeyCounter) closeWindow(w *sampleWindow) {
	possible := countRange{min: w.ResidentKeys - w.netStores.max, max: w.ResidentKeys - w.netStores.min}
	c.initialKeys = c.initialKeys.intersect(possible)
	if w.requested.After(c.syncedUntil) {
		c.syncedUntil = w.requested
	}
}
