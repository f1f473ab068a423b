package heal

import (
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/registry"
)

// This file derives the number of keys that a server's L1 held when tracking began: a count from
// GET /status, minus the net stores up to that moment. The server does not say at which position of its
// event stream it counted. Each count therefore yields a range, and the ranges are intersected.

const (
	// serverTimeError is how much earlier than the true time servers.L1Census.ServerTime can be.
	serverTimeError = 2 * time.Second
	// minIdleTime and maxIdleTime limit how long a server must have been idle before all of its events are
	// assumed to have arrived.
	minIdleTime = 2 * directory.ReportLag
	maxIdleTime = 30 * time.Second
	// maxOpenWindows limits the counts that wait for later events.
	maxOpenWindows = 16
)

// census is one count of a server's L1, with the times of its request and response by the leader's clock.
type census struct {
	servers.L1Census
	requested, received time.Time
}

// countRange is an inclusive range of key counts.
type countRange struct{ min, max int64 }

func (r countRange) intersect(other countRange) countRange {
	return countRange{min: max(r.min, other.min), max: min(r.max, other.max)}
}

// censusWindow is the part of the event stream within which a census was taken. It begins at the last
// batch that was applied before the request, and ends with a report that was sent after the response.
type censusWindow struct {
	census
	// netStores covers the values of l1Keys.netStores within the window.
	netStores countRange
	// lastReportAt and lastReportSent identify the report that ends the window. lastReportAt is zero
	// until that report has begun to arrive.
	lastReportAt   time.Time
	lastReportSent registry.Micros
}

// sentAfter reports whether a batch was sent after the census. It compares the leader's clock only with
// itself, and the server's clock only with itself.
func (c *census) sentAfter(b *observedBatch) bool {
	if b.appliedAt.Sub(c.received) < directory.ReportLag {
		return false
	}
	return c.ServerTime.IsZero() || b.sent == 0 || int64(b.sent) >= c.ServerTime.Add(serverTimeError).UnixMicro()
}

// endsBefore reports whether the window is complete without a batch. All batches of one report have the
// same timestamp.
func (w *censusWindow) endsBefore(b *observedBatch) bool {
	if w.lastReportAt.IsZero() {
		return false
	}
	return b.sent != w.lastReportSent || b.sent == 0 && b.appliedAt.Sub(w.lastReportAt) >= directory.ReportLag
}

// l1Counter bounds the initial number of keys of one server. It performs no I/O and reads no clock.
type l1Counter struct {
	// initialKeys is the intersection of the ranges of all complete windows.
	initialKeys countRange
	// syncedUntil is the time up to which all events of the server are known to have arrived.
	syncedUntil time.Time
	open        []*censusWindow

	// idleSince and latest are the first and the last of a series of equal counts without a batch in
	// between. idleSince is nil if a batch has arrived since the last count.
	idleSince, latest *census
	// lastSent is the timestamp of the latest batch, and flushInterval the shortest time between two reports.
	lastSent      registry.Micros
	flushInterval time.Duration
}

func newL1Counter() *l1Counter {
	return &l1Counter{initialKeys: countRange{min: 0, max: math.MaxInt64 / 2}}
}

// addCensus records a count. netStores includes only batches that were applied before its request.
func (c *l1Counter) addCensus(sample census, netStores int64) {
	if c.idleSince == nil || c.idleSince.ResidentKeys != sample.ResidentKeys {
		c.idleSince = &sample
	}
	c.latest = &sample
	if len(c.open) < maxOpenWindows {
		c.open = append(c.open, &censusWindow{census: sample, netStores: countRange{min: netStores, max: netStores}})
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

	c.open = slices.DeleteFunc(c.open, func(w *censusWindow) bool {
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

func (c *l1Counter) closeWindow(w *censusWindow) {
	possible := countRange{min: w.ResidentKeys - w.netStores.max, max: w.ResidentKeys - w.netStores.min}
	c.initialKeys = c.initialKeys.intersect(possible)
	if w.requested.After(c.syncedUntil) {
		c.syncedUntil = w.requested
	}
}

// idleCensus returns a count that was followed by enough idle time for all earlier events to arrive, or
// nil. Unlike a complete window, idle time is no proof: the server's reports could be held up.
func (c *l1Counter) idleCensus() *census {
	needed := min(max(minIdleTime, c.flushInterval+directory.ReportLag), maxIdleTime)
	if c.idleSince == nil || c.latest.requested.Sub(c.idleSince.received) < needed {
		return nil
	}
	return c.idleSince
}
