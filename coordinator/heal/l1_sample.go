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
	// serverTimeError is the maximum amount by which the time in an MP server's GET /status response
	// (servers.L1Census.ServerTime) can lag the server's clock.
	serverTimeError = 2 * time.Second
	// minIdleTime is the minimum time for which an MP server must have sent no cache events, and kept the same key
	// count, before an L1 repair assumes that all of its events have arrived.
	minIdleTime = 2 * directory.ReportLag
	// maxIdleTime caps the time without cache events that an L1 repair requires before it assumes that all events of an
	// MP server have arrived. The cap matters for a server that sends events rarely.
	maxIdleTime = 30 * time.Second
	// maxOpenWindows limits the GET /status responses of one MP server that an L1 repair keeps while it waits for later
	// cache events. It applies separately to the inferences about the key count and about read locks. At the limit, a
	// further response does not contribute to that inference.
	maxOpenWindows = 16
)

// statusSample is one response of an MP server to GET /status, from which an L1 repair takes the server's key counts,
// with the times of the request and the response by the leader's clock.
type statusSample struct {
	// L1Census holds the numbers of resident and read-locked L1 keys, the eviction policy, the lock TTL and the
	// server's time from the GET /status response.
	servers.L1Census
	// requested and received are the times at which the leader sent the GET /status request and got the response.
	requested, received time.Time
}

// countRange is an inclusive range, from min to max, for a number of L1 keys or a change in that number. It is empty if
// min > max.
type countRange struct{ min, max int64 }

// intersect returns the L1 key counts that are in both ranges. If the ranges are disjoint, the result has min > max.
func (r countRange) intersect(other countRange) countRange {
	return countRange{min: max(r.min, other.min), max: min(r.max, other.max)}
}

// sampleWindow is the part of an MP server's sequence of cache events within which the server counted its L1 keys for
// one GET /status response. The exact position is unknown. The window begins at the last batch that was applied before
// the request. It ends with the first report (one request with batches of cache events) that was certainly sent after
// the response.
type sampleWindow struct {
	// statusSample is the GET /status response whose L1 key count the server took at an unknown point within this
	// window of cache events.
	statusSample
	// netStores is the range of the net stores (L1 store events minus delete events since the repair last started over)
	// over all points at which the server may have counted its keys for this GET /status response.
	netStores countRange
	// lastReportAt is the time at which the leader applied the first batch of the window's last report, or zero until
	// then. That report is the server's first request with cache events that was certainly sent after the GET /status
	// response.
	lastReportAt time.Time
	// lastReportSent is the send time, by the server's clock, of the server's first request with cache events that was
	// certainly sent after the GET /status response. It is 0 until that request arrives, or if the time is unknown.
	lastReportSent registry.Micros
}

// sentAfter reports whether b, a batch of cache events, was certainly sent after the server counted its L1 keys for
// this sample (a response to GET /status). b must have been applied at least directory.ReportLag after the response
// arrived. If both server timestamps are known, b's must also be at least serverTimeError later than the sample's. The
// leader's clock is never compared with the server's.
func (c *statusSample) sentAfter(b *observedBatch) bool {
	if b.appliedAt.Sub(c.received) < directory.ReportLag {
		return false
	}
	return c.ServerTime.IsZero() || b.sent == 0 || int64(b.sent) >= c.ServerTime.Add(serverTimeError).UnixMicro()
}

// endsBefore reports whether b, a batch of cache events, lies after the window. The window is the part of an MP
// server's sequence of cache events within which the server counted its L1 keys for one GET /status response.
//
// A report is one request with batches of cache events, which all have the same send time. endsBefore returns false
// until the window's last report has arrived. After that, b lies after the window if its send time differs from that
// of the report. If both send times are missing, b lies after the window if b was applied at least
// directory.ReportLag after the first batch of the report.
func (w *sampleWindow) endsBefore(b *observedBatch) bool {
	if w.lastReportAt.IsZero() {
		return false
	}
	return b.sent != w.lastReportSent || b.sent == 0 && b.appliedAt.Sub(w.lastReportAt) >= directory.ReportLag
}

// initialKeyCounter computes bounds for the number of keys that one server's L1 held when the repair last started over.
// Each GET /status response yields a range: its key count minus the net stores (stores minus deletes) at each point in
// the sequence of cache events at which the server may have counted. The counter also detects when the server is idle.
// It performs no I/O and reads no clock.
type initialKeyCounter struct {
	// initialKeys bounds the number of keys that the server's L1 held when the repair last started over. It is the
	// intersection of the ranges that the GET /status responses have yielded so far.
	initialKeys countRange
	// syncedUntil is the time, by the leader's clock, up to which all cache events of the server are known to have
	// arrived.
	syncedUntil time.Time
	// openWindows holds the GET /status responses whose L1 key count cannot be used yet, because cache events from
	// before the count may still arrive. It has at most maxOpenWindows elements.
	openWindows []*sampleWindow

	// firstIdleSample and latestSample are the first and the last of a series of GET /status responses (samples) with
	// equal L1 key counts and no batch of cache events in between. firstIdleSample is nil if a batch has arrived since
	// latestSample. Both are nil before the first sample.
	firstIdleSample, latestSample *statusSample
	// lastSent is the send time of the latest batch of cache events by the server's clock, or 0 if unknown.
	lastSent registry.Micros
	// flushInterval is the shortest time seen between two of the server's requests with cache events, by the server's
	// clock and capped at maxIdleTime. It is 0 if unknown.
	flushInterval time.Duration
}

// newInitialKeyCounter returns a counter that bounds the number of keys that an MP server's L1 held when its repair
// last started over. The bounds initially allow any number of keys.
func newInitialKeyCounter() *initialKeyCounter {
	return &initialKeyCounter{initialKeys: countRange{min: 0, max: math.MaxInt64 / 2}}
}

// addSample records a status sample (a response to GET /status). Unless maxOpenWindows are open, it opens a window for
// the sample: the part of the sequence of cache events within which the server may have counted its L1 keys. For the
// detection of an idle server, it starts a new series of samples if a batch has arrived or the key count has changed
// since the previous sample. netStores is the number of stores minus deletes in the batches that were applied before
// the sample was requested.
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

// addBatch updates initialKeys, the bounds on the number of keys in the server's L1 when the repair last started over,
// with the next batch of cache events, of any type. netStores is the number of stores minus deletes since then,
// including the batch.
//
// Each recent GET /status response has an open window: the part of the sequence of cache events within which the server
// may have counted its keys. If a window ends before b, addBatch removes it, narrows initialKeys and advances
// syncedUntil, the time up to which all events have arrived. Otherwise it widens the window's range to include
// netStores, and marks b's report (the request that carried b) as the window's last if it is the first one that was
// certainly sent after the response.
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

// closeWindow narrows initialKeys, the bounds on the number of keys in L1 when the repair last started over, using one
// GET /status response. w is the complete part of the sequence of cache events within which the server counted its keys
// for that response. The initial count is the reported count minus the net stores (stores minus deletes) at some point
// in w. closeWindow also advances syncedUntil, the time up to which all events have arrived, to the time of the status
// request. The caller removes w from openWindows.
func (c *initialKeyCounter) closeWindow(w *sampleWindow) {
	possible := countRange{min: w.ResidentKeys - w.netStores.max, max: w.ResidentKeys - w.netStores.min}
	c.initialKeys = c.initialKeys.intersect(possible)
	if w.requested.After(c.syncedUntil) {
		c.syncedUntil = w.requested
	}
}

// idleSample returns the first sample (response to GET /status) of the server's current idle period, in which no batch
// of cache events has arrived and the L1 key count has not changed. It returns nil unless that period has lasted for
// the server's flush interval (the shortest time between two of its requests with events) plus directory.ReportLag,
// clamped to minIdleTime and maxIdleTime. All events before the sample have then probably arrived. This is no proof,
// because the server's events could be delayed.
func (c *initialKeyCounter) idleSample() *statusSample {
	needed := min(max(minIdleTime, c.flushInterval+directory.ReportLag), maxIdleTime)
	if c.firstIdleSample == nil || c.latestSample.requested.Sub(c.firstIdleSample.received) < needed {
		return nil
	}
	return c.firstIdleSample
}
