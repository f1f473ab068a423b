package evidence

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// maxDelay is the longest time for which a report may demonstrably have been on its way and still be timely.
	maxDelay = directory.ReportLag
	// probeTimeout is how long the report of a probe may take. It allows for a flush interval of 5 s.
	probeTimeout = 5*time.Second + directory.ReportLag

	// minSettleTime and maxSettleTime bound how long a silence must last before a server is assumed to have flushed its
	// events. The delay of its latest report is added, up to maxSettleDelay.
	minSettleTime  = 2 * directory.ReportLag
	maxSettleTime  = 30 * time.Second
	maxSettleDelay = 2 * time.Minute
)

// State is a tracker's judgment of an event stream.
type State uint8

const (
	// Unknown means that the server did not respond to the latest request for its status, or has not been observed for
	// long enough.
	Unknown State = iota
	// Current means that reports are arriving on time.
	Current
	// Idle means that no report has arrived since the latest sample, and that the sample's key count does not
	// contradict the index. This is weaker than Current, because missing stores and deletes can cancel out.
	Idle
	// Delayed means that the latest report arrived late, or that the report of a probe is overdue. It takes precedence
	// over the other states, because the reports that are still to come may reveal anything.
	Delayed
	// Gap means that events are missing: the sequence numbers or the key count show it.
	Gap
)

func (s State) String() string { return [...]string{"unknown", "current", "idle", "delayed", "gap"}[s] }

// Tracker judges the event stream of one registration of a server. Its owner passes it what it observes, in order,
// through Reported, Sampled, SampleFailed, Probed and Compare. The zero value is ready to use, in state Unknown.
type Tracker struct {
	// sample is the latest sample, or nil. failedSamples counts the requests that have failed since.
	sample        *Sample
	failedSamples int

	// report is the latest report, or nil. judged is false until a sample has allowed its timestamp to be checked.
	report *Report
	judged bool
	// timed is true if that check had the times that it needs. Otherwise the report is taken to be timely.
	timed bool
	// delay is the least time for which the report was on its way. If it seems to come from the future, the server's
	// clock was set in between, and delay is the size of the error.
	delay time.Duration
	// wasDelayed is true if any report has been late.
	wasDelayed bool
	// syncedUntil is the time before which all of the server's events have arrived, or left a gap.
	syncedUntil time.Time
	// setBack is by how much the server's clock has been set back. A report from before that seems that much newer.
	setBack time.Duration
	// flushInterval is the shortest time seen between two reports, or 0.
	flushInterval time.Duration

	// silentSince is the first of the latest samples that have equal counts and no report after them. It is nil if a
	// report has arrived since the latest sample was requested.
	silentSince *Sample
	// compared is true if Compare has checked the latest sample, and no report has arrived since.
	compared bool
	// surplus is by how much the server's key count exceeded the index in the latest comparison.
	surplus int64
	// mismatches counts the consecutive comparisons that showed missing events, and losses the changes of the surplus.
	mismatches int
	losses     int64
	// indexedKeys is the index's count in the latest comparison, and reported is true if a report has arrived since.
	indexedKeys int64
	reported    bool
	// gap is the directory's gap mark as of the latest Compare.
	gap bool

	// probedAt is the time of the oldest probe that no report has followed, or zero.
	probedAt     time.Time
	probeOverdue bool
}

// Reported records the arrival of a report. It answers any probe and ends the silence.
func (t *Tracker) Reported(r Report) {
	if previous := t.report; previous != nil && previous.Sent != 0 && r.Sent > previous.Sent {
		spacing := time.Duration(min(int64(r.Sent-previous.Sent), maxSettleTime.Microseconds())) * time.Microsecond
		if t.flushInterval == 0 || spacing < t.flushInterval {
			t.flushInterval = spacing
		}
	}
	t.report = &r
	t.judged = false
	t.reported = true
	t.silentSince = nil
	t.compared = false
	t.probedAt = time.Time{}
	t.probeOverdue = false
	if t.mismatches == 1 {
		t.mismatches = 0 // The report was late, or its loss now shows as a gap.
	}
	if t.sample != nil {
		t.judgeReport()
	}
}

// Sampled records a response to GET /status.
func (t *Tracker) Sampled(s Sample) {
	clockWasSet := t.sample != nil && !s.sameClock(*t.sample)
	if clockWasSet {
		// After a larger jump, the earlier reports seem to come from the future.
		if by := s.setBackSince(*t.sample); by > 0 && by <= maxSettleDelay {
			t.setBack += by
		}
	}
	t.sample = &s
	t.failedSamples = 0
	t.compared = false
	switch {
	case t.report != nil && t.report.Arrived.After(s.Requested):
		t.silentSince = nil
	case t.silentSince == nil || t.silentSince.ResidentKeys != s.ResidentKeys:
		t.silentSince = &s
	}
	// A report that seemed late may only have been the first with the new time.
	mayBeMisjudged := clockWasSet && t.delay > maxDelay
	if t.report != nil && (!t.judged || mayBeMisjudged) {
		t.judgeReport()
	}
}

// SampleFailed records that the server did not respond to GET /status. It has then probably lost reports too.
func (t *Tracker) SampleFailed() {
	t.failedSamples++
	t.silentSince = nil
	t.compared = false
}

// Probed records that the server has executed a request that causes an event, such as a prefetch that found keys. The
// request began at one time and ended at the other.
func (t *Tracker) Probed(began, ended time.Time) {
	if t.probedAt.IsZero() && (t.report == nil || t.report.Arrived.Before(began)) {
		t.probedAt = ended
	}
}

// Compare updates the judgment with the time, the stream's gap mark and the number of keys that the index lists in the
// server's L1. It compares that number with the latest sample once directory.ReportLag has passed without a report.
func (t *Tracker) Compare(now time.Time, gap bool, indexedKeys int64) {
	t.gap = gap
	t.probeOverdue = !t.probedAt.IsZero() && now.Sub(t.probedAt) >= probeTimeout
	if t.compared || t.silentSince == nil || now.Sub(t.sample.Received) < directory.ReportLag {
		return
	}
	t.compared = true
	if !t.Counted() {
		return
	}
	if surplus := t.sample.ResidentKeys - indexedKeys; surplus != t.surplus {
		t.surplus = surplus
		t.losses++
	}
	// If the counts agree again only because the server's has changed, even more events are missing.
	explained := t.mismatches == 0 || t.reported || indexedKeys != t.indexedKeys
	t.indexedKeys = indexedKeys
	t.reported = false
	if t.surplus == 0 && explained {
		t.mismatches = 0
	} else {
		t.mismatches++
	}
}

// judgeReport checks the timestamp of the latest report against the latest sample.
func (t *Tracker) judgeReport() {
	arrived := t.report.Arrived
	earliest, latest, timed := t.sample.sendTime(*t.report)
	t.judged = true
	t.timed = timed
	t.delay = 0
	switch {
	case !timed:
		t.advanceSynced(arrived.Add(-directory.ReportLag))
	case t.sample.Contradicts(*t.report):
		t.delay = earliest.Sub(arrived)
	default:
		t.delay = max(arrived.Sub(latest), 0)
		t.wasDelayed = t.wasDelayed || t.delay > maxDelay
		t.advanceSynced(earliest.Add(-t.setBack))
	}
}

// advanceSynced raises syncedUntil, but not beyond the latest sample, after which the clock may have been set.
func (t *Tracker) advanceSynced(until time.Time) {
	if until.After(t.sample.Requested) {
		until = t.sample.Requested
	}
	if until.After(t.syncedUntil) {
		t.syncedUntil = until
	}
}

// State returns the judgment of the stream.
func (t *Tracker) State() State {
	_, settled := t.Settled()
	switch {
	case t.probeOverdue, t.delay > maxDelay && !settled:
		return Delayed
	case t.sample == nil || t.failedSamples > 0:
		return Unknown
	case t.Incomplete():
		return Gap
	case t.compared:
		return Idle
	case t.report != nil && t.delay <= maxDelay:
		return Current
	}
	return Unknown
}

// Incomplete reports whether events are known to be missing. Unlike State, it disregards delays and failed samples.
func (t *Tracker) Incomplete() bool { return t.gap || t.mismatches > 0 }

// Tentative reports whether the judgment rests on a single failed sample or a single mismatch of the key counts.
// Another sample may show that it was only a lost request or a slow report.
func (t *Tracker) Tentative() bool { return t.failedSamples == 1 || (t.mismatches == 1 && t.compared) }

// Covers reports whether all events from before a time have arrived or left a gap. A stream with a steady delay stays
// in state Delayed, but eventually covers any given time.
func (t *Tracker) Covers(at time.Time) bool { return !t.syncedUntil.Before(at) }

// TimelySince reports whether a report has arrived on time at or after the given time, and nothing is overdue since.
func (t *Tracker) TimelySince(at time.Time) bool {
	return t.judged && t.delay <= maxDelay && !t.probeOverdue && !t.report.Arrived.Before(at)
}

// LastReport returns the time at which the latest report arrived, or zero if there was none.
func (t *Tracker) LastReport() time.Time {
	if t.report == nil {
		return time.Time{}
	}
	return t.report.Arrived
}

// Timed reports whether the latest report could be checked against the server's clock.
func (t *Tracker) Timed() bool { return t.judged && t.timed }

// Delay returns the least time for which the latest report was on its way.
func (t *Tracker) Delay() time.Duration { return t.delay }

// Lags reports whether the latest report was late, or that of a probe is overdue. Unlike state Delayed, this outlasts
// a silence, which shows nothing about recent deletes in L2.
func (t *Tracker) Lags() bool { return t.probeOverdue || t.delay > maxDelay }

// WasDelayed reports whether any report has been late. A silence may then be only a pause in a backlog.
func (t *Tracker) WasDelayed() bool { return t.wasDelayed }

// AwaitsProbe reports whether the report of a probe is outstanding, and can still be expected on time.
func (t *Tracker) AwaitsProbe() bool { return !t.probedAt.IsZero() && t.State() != Delayed }

// Unanswered reports whether the report of a probe is overdue, and no report has been late. The server's reports may
// then be lost rather than delayed.
func (t *Tracker) Unanswered() bool { return t.probeOverdue && !t.wasDelayed }

// Surplus returns by how much the server's key count exceeds the index. silent is false if the counts could not be
// compared, because a report has arrived since the latest sample, or may still arrive.
func (t *Tracker) Surplus() (keys int64, silent bool) { return t.surplus, t.compared }

// Counted reports whether the latest sample has a key count. Without one, Idle means only that the server is silent.
func (t *Tracker) Counted() bool {
	return t.sample != nil && t.sample.ResidentKeys != directory.UnknownCount
}

// Losses counts the losses of events that only the key counts have revealed. What was verified before a loss must be
// verified again.
func (t *Tracker) Losses() int64 { return t.losses }

// Settled returns the first sample of a silence that has outlasted the server's flush interval and the delay of its
// latest report. All events from before that sample have then arrived, unless the delay has grown.
func (t *Tracker) Settled() (first Sample, ok bool) {
	flushTime := min(max(minSettleTime, t.flushInterval+directory.ReportLag), maxSettleTime)
	needed := flushTime + min(t.delay, maxSettleDelay)
	if t.silentSince == nil || t.sample.Requested.Sub(t.silentSince.Received) < needed {
		return Sample{}, false
	}
	return *t.silentSince, true
}
