package heal

import (
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/registry"
)

// This file derives the number of keys that a server's L1 held when tracking began: the key count in a status sample
// (GET /status), minus the net stores up to that sample. The response does not say at which position of the event
// stream the server counted its keys. Each sample therefore yields a range, and the ranges are intersected.

const (
	// serverTimeError is the maximum amount by which the time in a status response (servers.L1Census.ServerTime) can
	// lag the server's clock.
	serverTimeError = 2 * time.Second
	// minIdleTime is the minimum time for which a server must have sent no batch before all of its events are assumed
	// to have arrived.
	minIdleTime = 2 * directory.ReportLag
	// maxIdleTime caps the idle time that is required of a server that reports rarely.
	maxIdleTime = 30 * time.Second
	// maxOpenWindows limits the status samples of one server that wait for later events. Further samples yield no
	// bounds.
	maxOpenWindows = 16
)

// statusSample is one response of a server to GET /status, with the times of the request and the response by the
// leader's clock.
type statusSample struct {
	// L1Census holds the key counts and the server's time from the response.
	servers.L1Census
	// requested and received are the times at which the leader sent the request and got the response.
	requested, received time.Time
}

// countRange is an inclusive range of key counts.
type countRange struct{ min, max int64 }

// intersect returns the counts that are in both ranges. If the ranges are disjoint, the result has min > max.
func (r countRange) intersect(other countRange) countRange {
	return countRange{min: max(r.min, other.min), max: min(r.max, other.max)}
}

// sampleWindow is the part of a server's event stream within which the server counted its keys for one status sample.
// The exact position is unknown. The window begins at the last batch that was applied before the request, and ends with
// the first report that was sent after the response.
type sampleWindow struct {
	// statusSample is the response whose position in the stream the window bounds.
	statusSample
	// netStores is the lowest and the highest value that keyClassifier.netStores has had within the window.
	netStores countRange
	// lastReportAt is the time at which the leader applied the first batch of the report that ends the window, or zero
	// until then.
	lastReportAt time.Time
	// lastReportSent is the send time, by the server's clock, of the report that ends the window.
	lastReportSent registry.Micros
}

// sentAfter reports whether b was certainly sent after the sample was taken. b must have been applied at least
// directory.ReportLag after the response arrived. If both server timestamps are known, b's must also be at least
// serverTimeError later than the sample's. The leader's clock is never compared with the server's.
func (c *statusSample) sentAfter(b *observedBatch) bool {
	if b.appliedAt.Sub(c.received) < directory.ReportLag {
		return false
	}
	return c.ServerTime.IsZero() || b.sent == 0 || int64(b.sent) >= c.ServerTime.Add(serverTimeError).UnixMicro()
}

// endsBefore reports whether batch b lies after the window, the part of the event stream within which the server
// counted its keys for one GET /status response. That is so if the window's last report (one request with batches of
// cache events) has arrived, and b belongs to a later report. All batches of one report have the same send time. A
// batch without a send time belongs to a later report if it was applied at least directory.ReportLag later.
func (w *sampleWindow) endsBefore(b *observedBatch) bool {
	if w.lastReportAt.IsZero() {
		return false
	}
	return b.sent != w.lastReportSent || b.sent == 0 && b.appliedAt.Sub(w.lastReportAt) >= directory.ReportLag
}

// initialKeyCounter computes bounds for the number of keys that one server's L1 held when the repair began to track the
// server's events. Each GET /status response yields a range: its key count minus the net stores (stores minus deletes)
// at each stream position at which the server may have counted. The counter also detects when the server is idle. It
// performs no I/O and reads no clock.
type initialKeyCounter struct {
	// initialKeys bounds the number of keys at the start of tracking. It is the intersection of the ranges of all
	// closed windows.
	initialKeys countRange
	// syncedUntil is the time up to which all events of the server are known to have arrived.
	syncedUntil time.Time
	// openWindows holds the windows of the status samples that still wait for the end of a later report.
	openWindows []*sampleWindow

	// firstIdleSample and latestSample are the first and the last of a series of samples with equal key counts and no
	// batch in between. firstIdleSample is nil if a batch has arrived since latestSample. Both are nil before the first
	// sample.
	firstIdleSample, latestSample *statusSample
	// lastSent is the send time of the latest batch by the server's clock, or 0 if unknown.
	lastSent registry.Micros
	// flushInterval is the shortest time seen between two reports of the server, or 0 if unknown.
	flushInterval time.Duration
}

// newInitialKeyCounter returns a counter whose bounds allow any number of keys.
func newInitialKeyCounter() *initialKeyCounter {
	return &initialKeyCounter{initialKeys: countRange{min: 0, max: math.MaxInt64 / 2}}
}

// addSample records a status sample (a response to GET /status). Unless maxOpenWindows are open, it opens a window for
// the sample: the part of the event stream within which the server may have counted its keys. For the detection of an
// idle server, it starts a new series of samples if a batch has arrived or the key count has changed since the previous
// sample. netStores is the number of stores minus deletes in the batches that were applied before the sample was
// requested.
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

// addBatch updates the bounds on the server's initial key count with the next batch of cache events, of any type.
// netStores is the number of stores minus deletes since tracking began, including the batch.
//
// Each recent GET /status response has an open window: the part of the event stream within which the server may have
// counted its keys. If a window ends before b, addBatch removes it, narrows initialKeys and advances syncedUntil.
// Otherwise it widens the window's range to include netStores, and marks b's report (the request that carried b) as the
// window's last if it is the first one that was certainly sent after the response.
//
// addBatch also records that the server is not idle, and updates lastSent and flushInterval, the shortest time between
// two reports.
func (c *initialKeyCounter) addBatch(b *observedBatch, netStores int64) {
	c.firstIdleSample = nil
	if c.lastSent != 0 && b.sent > c.lastSent {
		spacing := time.Duration(min(int64(b.sent-c.lastSent), maxIdleTime.Microseconds())) * time.Microsecond
		if c.flushInterval == 0 || spacing < c.flushInterval {
			c.flushInterval = spacing
		}
	}
	c.lastSent = b.sent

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

// closeWindow narrows initialKeys, the bounds on the number of keys in L1 when tracking began, using one GET /status
// response. w is the complete part of the event stream within which the server counted its keys for that response. The
// initial count is the reported count minus the net stores (stores minus deletes) at some point in w. closeWindow also
// advances syncedUntil to the time of the status request. The caller removes w from openWindows.
func (c *initialKeyCounter) closeWindow(w *sampleWindow) {
	possible := countRange{min: w.ResidentKeys - w.netStores.max, max: w.ResidentKeys - w.netStores.min}
	c.initialKeys = c.initialKeys.intersect(possible)
	if w.requested.After(c.syncedUntil) {
		c.syncedUntil = w.requested
	}
}

// idleSample returns the first status sample of the server's current idle period, in which no batch has arrived and the
// key count has not changed. It returns nil unless that period has lasted for the server's flush interval plus
// directory.ReportLag, clamped to minIdleTime and maxIdleTime. All events before the sample have then probably arrived.
// This is no proof, because the server's reports could be delayed.
func (c *initialKeyCounter) idleSample() *statusSample {
	needed := min(max(minIdleTime, c.flushInterval+directory.ReportLag), maxIdleTime)
	if c.firstIdleSample == nil || c.latestSample.requested.Sub(c.firstIdleSample.received) < needed {
		return nil
	}
	return c.firstIdleSample
}
