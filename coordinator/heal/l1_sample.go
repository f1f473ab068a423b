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
	// serverTimeError is how much earlier than the true time servers.L1Census.ServerTime can be.
	serverTimeError = 2 * time.Second
	// minIdleTime and maxIdleTime limit how long a server must have been idle before all of its events are
	// assumed to have arrived.
	minIdleTime = 2 * directory.ReportLag
	maxIdleTime = 30 * time.Second
	// maxOpenWindows limits the status samples that wait for later events.
	maxOpenWindows = 16
)

// statusSample is one response of a server to GET /status, with the times of the request and the response by the
// leader's clock.
type statusSample struct {
	servers.L1Census
	requested, received time.Time
}

// countRange is an inclusive range of key counts.
type countRange struct{ min, max int64 }

func (r countRange) intersect(other countRange) countRange {
	return countRange{min: max(r.min, other.min), max: min(r.max, other.max)}
}

// sampleWindow is the part of the event stream within which a status sample was taken. It begins at the last batch that
// was applied before the request, and ends with a report that was sent after the response.
type sampleWindow struct {
	statusSample
	// netStores covers the values of l1Keys.netStores within the window.
	netStores countRange
	// lastReportAt and lastReportSent identify the report that ends the window. lastReportAt is zero
	// until that report has begun to arrive.
	lastReportAt   time.Time
	lastReportSent registry.Micros
}

// sentAfter reports whether a batch was sent after the sample was taken. It never compares the leader's clock with the
// server's clock.
func (c *statusSample) sentAfter(b *observedBatch) bool {
	if b.appliedAt.Sub(c.received) < directory.ReportLag {
		return false
	}
	return c.ServerTime.IsZero() || b.sent == 0 || int64(b.sent) >= c.ServerTime.Add(serverTimeError).UnixMicro()
}

// endsBefore reports whether b is the first batch after the window. All batches of one report have the same timestamp.
func (w *sampleWindow) endsBefore(b *observedBatch) bool {
	if w.lastReportAt.IsZero() {
		return false
	}
	return b.sent != w.lastReportSent || b.sent == 0 && b.appliedAt.Sub(w.lastReportAt) >= directory.ReportLag
}

// l1Counter computes bounds for the number of keys that one server's L1 held when tracking began. It performs no I/O
// and reads no clock.
type l1Counter struct {
	// initialKeys is the intersection of the ranges of all complete windows.
	initialKeys countRange
	// syncedUntil is the time up to which all events of the server are known to have arrived.
	syncedUntil time.Time
	open        []*sampleWindow

	// idleSince and latest are the first and the last of a series of samples with equal key counts and no batch in
	// between. idleSince is nil if a batch has arrived since the last sample.
	idleSince, latest *statusSample
	// lastSent is the timestamp of the latest batch, and flushInterval the shortest time between two reports.
	lastSent      registry.Micros
	flushInterval time.Duration
}

func newL1Counter() *l1Counter {
	return &l1Counter{initialKeys: countRange{min: 0, max: math.MaxInt64 / 2}}
}

// addSample records a status sample. netStores includes only the batches that were applied before the sample was
// requested.
func (c *l1Counter) addSample(sample statusSample, netStores int64) {
	if c.idleSince == nil || c.idleSince.ResidentKeys != sample.ResidentKeys {
		c.idleSince = &sample
	}
	c.latest = &sample
	if len(c.open) < maxOpenWindows {
		c.open = append(c.open, &sampleWindow{statusSample: sample,
			netStores: countRange{min: netStores, max: netStores}})
	}
}

// addBatch records a batch of any type. netStores includes the batch.
func (c *l1Counter) addBatch(b *observedBatch, netStores int64) {
	c.idleSince = nil
	if c.lastSent != 0 && b.sent > c.lastSent {
		spacing := time.Duration(min(int64(b.sent-c.lastSent), maxIdleTime.Microseconds())) * time.Microsecond
		if c.flushInterval == 0 || spacing < c.flushInterval {
			c.flushInterval = spacing
		}
	}
	c.lastSent = b.sent

	c.open = slices.DeleteFunc(c.open, func(w *sampleWindow) bool {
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

func (c *l1Counter) closeWindow(w *sampleWindow) {
	possible := countRange{min: w.ResidentKeys - w.netStores.max, max: w.ResidentKeys - w.netStores.min}
	c.initialKeys = c.initialKeys.intersect(possible)
	if w.requested.After(c.syncedUntil) {
		c.syncedUntil = w.requested
	}
}

// idleSample returns a sample that was followed by enough idle time for all earlier events to arrive, or nil. Unlike a
// complete window, idle time is no proof, because the server's reports could be delayed.
func (c *l1Counter) idleSample() *statusSample {
	needed := min(max(minIdleTime, c.flushInterval+directory.ReportLag), maxIdleTime)
	if c.idleSince == nil || c.latest.requested.Sub(c.idleSince.received) < needed {
		return nil
	}
	return c.idleSince
}
