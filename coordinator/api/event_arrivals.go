package api

import (
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// arrivalTracker records when this replica received the last event batch of each MP server, by this replica's clock.
// The times are not replicated. The zero value is ready to use, and all methods are safe for concurrent use.
type arrivalTracker struct {
	mu   sync.Mutex
	last map[string]batchArrival // keyed by instance ID
}

// batchArrival describes the last event batch that this replica received from one MP server.
type batchArrival struct {
	incarnation int64           // the server process that sent the batch
	seq         int64           // the batch's sequence number in that process's event stream
	sentAt      registry.Micros // the batch's timestamp by the server's clock, or 0 if it has none
	receivedAt  time.Time
	// olderProcessSeenAt is the last time that a batch from an older incarnation followed one from a newer
	// incarnation, which suggests that two processes share the instance ID. It is zero if that has never happened.
	olderProcessSeenAt time.Time
}

// maxTrackedServers bounds the size of an arrivalTracker, because unregistered senders can use any instance ID.
const maxTrackedServers = 2 * directory.MaxServers

// record stores the arrival of a batch at time now. A full tracker is emptied first, which only makes the reported
// stream ages less precise.
func (a *arrivalTracker) record(batch *directory.Batch, now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	previous, known := a.last[batch.Instance]
	if a.last == nil || !known && len(a.last) >= maxTrackedServers {
		a.last = map[string]batchArrival{}
	}
	arrival := batchArrival{
		incarnation:        batch.Incarnation,
		seq:                batch.Seq,
		sentAt:             batch.Sent,
		receivedAt:         now,
		olderProcessSeenAt: previous.olderProcessSeenAt,
	}
	if batch.Incarnation < previous.incarnation {
		arrival.olderProcessSeenAt = now
	}
	a.last[batch.Instance] = arrival
}

// hasDuplicateProcess reports whether two processes have sent events to this replica under the same instance ID within
// the last duplicateIDWindow.
func (a *arrivalTracker) hasDuplicateProcess(id string, now time.Time) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	seenAt := a.last[id].olderProcessSeenAt
	return !seenAt.IsZero() && now.Sub(seenAt) < duplicateIDWindow
}

// streamStatus describes an MP server's event stream in GET /status and in the metrics.
type streamStatus struct {
	directory.Stream
	// AgeSeconds is the time since the stream's last batch, or nil if that time is unknown.
	AgeSeconds *float64 `json:"seconds_since_last_event"`
	// DelaySeconds is the time that the last batch took from the MP server to this replica. It is nil if the batch has
	// no timestamp or was sent to another replica.
	DelaySeconds *float64 `json:"event_delivery_delay_seconds"`
}

// batchTimeSource is the part of directory.Directory that knows when a stream's last batch was proposed to the log.
type batchTimeSource interface {
	LastBatchTime(stream directory.Stream) (proposedAt time.Time, known bool)
}

// streamStatus returns an event stream together with the age and the delivery delay of its last batch. If another
// replica received that batch, the age is based on the time of the log entry. The MP server's own timestamp is the
// last resort, for a batch that this replica knows only from a snapshot.
func (a *arrivalTracker) streamStatus(dir batchTimeSource, stream directory.Stream, now time.Time) streamStatus {
	proposedAt, proposalKnown := dir.LastBatchTime(stream)
	a.mu.Lock()
	last := a.last[stream.Instance]
	a.mu.Unlock()

	status := streamStatus{Stream: stream}
	switch {
	case last.incarnation == stream.Incarnation && last.seq == stream.Seq:
		status.AgeSeconds = new(now.Sub(last.receivedAt).Seconds())
		if last.sentAt != 0 {
			status.DelaySeconds = new(last.receivedAt.Sub(time.UnixMicro(int64(last.sentAt))).Seconds())
		}
	case proposalKnown:
		status.AgeSeconds = new(max(now.Sub(proposedAt).Seconds(), 0))
	case stream.Sent != 0:
		status.AgeSeconds = new(max(now.Sub(time.UnixMicro(int64(stream.Sent))).Seconds(), 0))
	}
	return status
}
