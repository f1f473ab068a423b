package evidence

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// clockError is how far the time in a response can lag the server's clock. The server truncates it to seconds, and
// refreshes it once a second.
const clockError = 2 * time.Second

// Sample is a response to a server's GET /status.
type Sample struct {
	// Requested and Received enclose the moment at which the server responded.
	Requested, Received time.Time
	// ServerTime is the time in the response, by the server's clock, or zero if there was none.
	ServerTime time.Time
	// ResidentKeys is the number of keys in L1, or directory.UnknownCount.
	ResidentKeys int64
}

// Report is a batch of cache events that the directory has applied.
type Report struct {
	// Sent is the batch's timestamp, by the server's clock, or 0 if it has none.
	Sent registry.Micros
	// Arrived is when the leader applied it.
	Arrived time.Time
}

// sendTime converts the timestamp of a report to the leader's clock. The report was sent between earliest and latest,
// unless the server's clock has been set. ok is false if the sample or the report lacks its time.
func (s Sample) sendTime(r Report) (earliest, latest time.Time, ok bool) {
	if s.ServerTime.IsZero() || r.Sent == 0 {
		return time.Time{}, time.Time{}, false
	}
	elapsed := time.UnixMicro(int64(r.Sent)).Sub(s.ServerTime)
	return s.Requested.Add(elapsed).Add(-clockError), s.Received.Add(elapsed), true
}

// Contradicts reports whether a report seems to have been sent after it arrived. The server's clock was then set
// between the report and the sample, so their order is unknown.
func (s Sample) Contradicts(r Report) bool {
	earliest, _, timed := s.sendTime(r)
	return timed && earliest.Sub(r.Arrived) > maxDelay
}

// Precedes reports whether a report was certainly sent after the sample was taken. Both clocks must agree on that.
// The result is meaningless if the sample contradicts the report.
func (s Sample) Precedes(r Report) bool {
	earliest, _, timed := s.sendTime(r)
	return r.Arrived.Sub(s.Received) >= directory.ReportLag && (!timed || !earliest.Before(s.Requested))
}

// Follows reports whether a report was certainly sent before the sample was taken.
func (s Sample) Follows(r Report) bool {
	_, latest, timed := s.sendTime(r)
	return timed && latest.Before(s.Received)
}

// setBackSince returns by how much the server's clock may have been set back since an earlier sample.
func (s Sample) setBackSince(earlier Sample) time.Duration {
	return s.Received.Sub(earlier.Requested) + clockError - s.ServerTime.Sub(earlier.ServerTime)
}

// sameClock reports whether the server's clock has run steadily from an earlier sample to this one.
func (s Sample) sameClock(earlier Sample) bool {
	elapsed := s.ServerTime.Sub(earlier.ServerTime)
	return elapsed >= s.Requested.Sub(earlier.Received)-clockError &&
		elapsed <= s.Received.Sub(earlier.Requested)+clockError
}
