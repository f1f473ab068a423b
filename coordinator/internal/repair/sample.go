package repair

import (
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// This file derives the number of keys that a server's L1 held when tracking began: the key count in a status sample
// (GET /status), minus the net stores up to that sample. The response does not say at which position of the event
// stream the server counted its keys. Each sample therefore yields a range, and the ranges are intersected.

const (
	// minIdleTime and maxIdleTime bound how long a server must be idle before all of its events are assumed to have
	// arrived. The observed delay of its reports is added, up to maxIdleTime again.
	minIdleTime = 2 * directory.ReportLag
	maxIdleTime = 30 * time.Second
	// maxOpenWindows limits the samples that wait for later events. Further samples are ignored meanwhile.
	maxOpenWindows = 16
)

// statusSample is a sample, with the leader's times of its request and response.
type statusSample struct {
	plan.L1Census
	requested, received time.Time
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

// sentAfter reports whether a batch was certainly sent after the server counted its keys. It checks this by the
// leader's clock and by the server's, but never compares the two.
func (c *statusSample) sentAfter(b *observedBatch) bool {
	if b.appliedAt.Sub(c.received) < directory.ReportLag {
		return false
	}
	return c.ServerTime.IsZero() || b.sent == 0 || int64(b.sent) >= c.ServerTime.Add(plan.ServerTimeError).UnixMicro()
}

// endsBefore reports whether a batch follows the window's last report. The batches of a report share their send time.
// Without send times, they are assumed to arrive within directory.ReportLag.
func (w *sampleWindow) endsBefore(b *observedBatch) bool {
	if w.lastReportAt.IsZero() {
		return false
	}
	return b.sent != w.lastReportSent || b.sent == 0 && b.appliedAt.Sub(w.lastReportAt) >= directory.ReportLag
}

// initialKeyCounter bounds the number of keys that L1 held when tracking began, and detects when the server is idle.
type initialKeyCounter struct {
	// initialKeys is the intersection of the ranges from all closed windows.
	initialKeys countRange
	// syncedUntil is the leader's time up to which all events are known to have arrived.
	syncedUntil time.Time
	openWindows []*sampleWindow

	// firstIdleSample and latestSample are the ends of a series of samples with equal counts and no batch in between.
	// firstIdleSample is nil if a batch has arrived since.
	firstIdleSample, latestSample *statusSample
	// lastSent is the send time of the latest batch by the server's clock, or 0 if unknown.
	lastSent registry.Micros
	// flushInterval is the shortest time seen between two reports, or 0 if unknown.
	flushInterval time.Duration
	// delay is how long the latest batch was on its way, at least. A relay with a backlog makes a server seem idle.
	delay time.Duration
}

func newInitialKeyCounter() *initialKeyCounter {
	return &initialKeyCounter{initialKeys: unboundedKeys}
}

// addSample opens a window for a sample. netStores covers the batches that were applied before its request.
func (c *initialKeyCounter) addSample(sample statusSample, netStores int64) {
	if c.firstIdleSample == nil || c.firstIdleSample.ResidentKeys != sample.ResidentKeys {
		c.firstIdleSample = &sample
	}
	c.latestSample = &sample
	if len(c.openWindows) < maxOpenWindows {
		c.openWindows = append(c.openWindows, &sampleWindow{statusSample: sample,
			netStores: countRange{min: netStores, max: netStores}})
	}
}

// addBatch closes the windows that end before a batch, and widens the others. netStores includes the batch.
func (c *initialKeyCounter) addBatch(b *observedBatch, netStores int64) {
	c.firstIdleSample = nil
	if c.lastSent != 0 && b.sent > c.lastSent {
		spacing := time.Duration(min(int64(b.sent-c.lastSent), maxIdleTime.Microseconds())) * time.Microsecond
		if c.flushInterval == 0 || spacing < c.flushInterval {
			c.flushInterval = spacing
		}
	}
	c.lastSent = b.sent
	if s := c.latestSample; s != nil && !s.ServerTime.IsZero() && b.sent != 0 {
		arrived := s.ServerTime.Add(b.appliedAt.Sub(s.received)) // by the server's clock
		c.delay = min(max(arrived.Sub(time.UnixMicro(int64(b.sent))), 0), maxIdleTime)
	}

	c.openWindows = slices.DeleteFunc(c.openWindows, func(w *sampleWindow) bool {
		if w.endsBefore(b) {
			c.closeWindow(w)
			return true
		}
		w.netStores = countRange{min: min(w.netStores.min, netStores), max: max(w.netStores.max, netStores)}
		if w.lastReportAt.IsZero() && w.sentAfter(b) {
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

// idleSample returns the first sample of the current idle period, once that has lasted longer than a report should
// take, and otherwise nil. All events before the sample have then probably arrived, unless they are delayed.
func (c *initialKeyCounter) idleSample() *statusSample {
	needed := min(max(minIdleTime, c.flushInterval+directory.ReportLag), maxIdleTime) + c.delay
	if c.firstIdleSample == nil || c.latestSample.requested.Sub(c.firstIdleSample.received) < needed {
		return nil
	}
	return c.firstIdleSample
}
