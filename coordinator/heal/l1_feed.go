package heal

import (
	"bytes"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// maxQueuedBytes limits the batches that wait in the feeds of all servers together.
	maxQueuedBytes = 128 << 20
	// queuedBatchBytes is the approximate memory of a queued batch without its keys.
	queuedBatchBytes = 256
	// queuedRunBytes is the approximate memory of one chunks.Run of a queued batch without its hashes.
	queuedRunBytes = 160
)

// l1Feed is a queue that passes the applied event batches of one MP server from the state machine to the server's
// l1Repair, without blocking the state machine. The feed is interrupted when it can no longer deliver every event, for
// example after an event loss, a new registration or a queue overflow. It then discards its queue, and the repair must
// restart its tracking.
//
// Concurrency: all methods may be called from any goroutine.
type l1Feed struct {
	// arrived receives a value when a batch has been queued.
	arrived chan struct{}
	// totalBytes points to the approximate memory of the queues of all feeds together.
	totalBytes *atomic.Int64

	// mu guards the fields below.
	mu sync.Mutex
	// stream is the state of the stream after the last queued batch.
	stream directory.StreamState
	// queue holds the batches that the repair has not taken yet, oldest first.
	queue []observedBatch
	// bytes is the approximate memory of queue, which is included in totalBytes.
	bytes int64
	// interrupted is true if the feed was interrupted since the last take.
	interrupted bool
	// interruptedAt is the time of the latest interruption.
	interruptedAt time.Time
}

// feedUpdate is what has happened to a stream since the previous l1Feed.take.
type feedUpdate struct {
	// interrupted is true if events were lost or discarded, so that everything known from earlier batches is invalid.
	interrupted bool
	// batches holds the queued batches, oldest first. After an interruption, it holds only the later ones.
	batches []observedBatch
	// stream is the state of the event stream after the last of the batches.
	stream directory.StreamState
}

// push queues a copy of an applied batch and signals arrived. stream is the state of the server's event stream after
// the batch. push first interrupts the feed, which discards the queue, if the batch does not directly continue the
// stream or if all queues together would exceed maxQueuedBytes.
func (f *l1Feed) push(b *directory.Batch, stream directory.StreamState) {
	observed, size := copyBatch(b)
	f.mu.Lock()
	defer f.mu.Unlock()
	if !stream.Continues(f.stream) || b.Position() != f.stream.Next || f.totalBytes.Load()+size > maxQueuedBytes {
		f.interrupt()
	}
	f.stream = stream
	f.queue = append(f.queue, observed)
	f.bytes += size
	f.totalBytes.Add(size)
	select {
	case f.arrived <- struct{}{}:
	default:
	}
}

// refresh reads the current state of the event stream of server id. If that state does not continue the queued batches,
// refresh stores it, discards the queue and marks the feed as interrupted, which makes the L1 repair start over. This
// detects changes that come without a batch, such as a new registration.
func (f *l1Feed) refresh(d l1Directory, id string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if current, _ := d.StreamState(id); !current.Continues(f.stream) {
		f.interrupt()
		f.stream = current
	}
}

// take returns the queued batches and whether the feed was interrupted since the previous take. It empties the queue
// and clears the interrupted flag.
//
// The feed is interrupted when it cannot deliver every event, for example after an event loss or a queue overflow.
func (f *l1Feed) take() feedUpdate {
	update, _ := f.takeUnlessInterruptedSince(time.Time{})
	return update
}

// takeUnlessInterruptedSince returns the queued batches and true, empties the queue, and clears the interrupted flag.
// It returns false and changes nothing if the feed was interrupted (lost or discarded events) at or after since. A zero
// since disables that check.
func (f *l1Feed) takeUnlessInterruptedSince(since time.Time) (feedUpdate, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !since.IsZero() && !f.interruptedAt.Before(since) {
		return feedUpdate{}, false
	}
	update := feedUpdate{interrupted: f.interrupted, batches: f.queue, stream: f.stream}
	f.clearQueue()
	f.interrupted = false
	return update, true
}

// interrupt discards the queue, and records that and when the sequence of batches was broken. The caller holds mu.
func (f *l1Feed) interrupt() {
	f.clearQueue()
	f.interrupted = true
	f.interruptedAt = time.Now()
}

// clearQueue empties the queue and subtracts its memory from totalBytes. The caller holds mu.
func (f *l1Feed) clearQueue() {
	f.totalBytes.Add(-f.bytes)
	f.queue = nil
	f.bytes = 0
}

// copyBatch returns a copy of b that shares no hashes with it, and the approximate memory of the copy in bytes. For a
// batch that is not about the server's own L1, the copy has only the timestamps.
func copyBatch(b *directory.Batch) (observed observedBatch, size int64) {
	observed = observedBatch{sent: b.Sent, appliedAt: time.Now()}
	size = queuedBatchBytes
	if b.Tier != chunks.L1 || b.Shared {
		return observed, size
	}
	observed.eventType = b.Type
	observed.backend = b.Backend
	observed.keys.Runs = slices.Clone(b.Runs)
	previousFamily := -1
	for i := range observed.keys.Runs {
		run := &observed.keys.Runs[i]
		// A decoded batch lists the families of its whole entry. Keep only those that it uses.
		if run.Family != previousFamily {
			previousFamily = run.Family
			observed.keys.Families = append(observed.keys.Families, b.Families[run.Family])
		}
		run.Family = len(observed.keys.Families) - 1
		run.Hashes = bytes.Clone(run.Hashes)
		size += queuedRunBytes + int64(len(run.Hashes))
	}
	return observed, size
}
