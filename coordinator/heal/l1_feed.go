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
	// maxQueuedBytes limits the memory of the batches of cache events that are queued for the L1 repairs of all servers
	// together. If a batch would exceed the limit, its server's queue is discarded, and that server's repair starts
	// over.
	maxQueuedBytes = 128 << 20
	// queuedBatchBytes is the approximate memory in bytes of a batch of cache events that is queued for an L1 repair,
	// without its keys.
	queuedBatchBytes = 256
	// queuedRunBytes is the approximate memory in bytes of one chunks.Run (a group of similar keys) in a batch of cache
	// events that is queued for an L1 repair, without its hashes.
	queuedRunBytes = 160
)

// l1Feed is a queue that passes the applied batches of cache events of one MP server from the state machine to the
// server's l1Repair, which corrects the index of the server's L1, without blocking the state machine. The feed is
// interrupted when it can no longer deliver every event, for example after an event loss, a new registration or a queue
// overflow. It then discards its queue, and the repair must discard what it has inferred and start over.
//
// Concurrency: all methods may be called from any goroutine.
type l1Feed struct {
	// arrived receives a value, unless it already holds one, when a batch of cache events has been queued for the L1
	// repair.
	arrived chan struct{}
	// totalBytes points to the counter, shared by the queues of all MP servers, of the approximate memory of the
	// batches of cache events that wait for an L1 repair.
	totalBytes *atomic.Int64

	// mu guards stream, queue, bytes, interrupted and interruptedAt.
	mu sync.Mutex
	// stream is the latest known state of the server's event stream (its numbered batches of cache events): the state
	// after the last queued batch, or a later one that refresh has read.
	stream directory.StreamState
	// queue holds the server's applied batches of cache events that the L1 repair has not taken yet, oldest first.
	queue []observedBatch
	// bytes is the approximate memory of this server's queued batches of cache events. It is included in totalBytes,
	// the sum over all servers.
	bytes int64
	// interrupted is true if, since the last take, the sequence of the server's cache events was broken, for example by
	// an event loss, a new registration or a queue overflow. The L1 repair must then start over.
	interrupted bool
	// interruptedAt is the latest time at which the sequence of the server's cache events was found to be broken, so
	// that the queue was discarded. It is zero if that has never happened.
	interruptedAt time.Time
}

// feedUpdate holds the batches of cache events of one MP server that were queued for its L1 repair since the previous
// l1Feed.take, and says whether any events are missing before them.
type feedUpdate struct {
	// interrupted is true if cache events were lost or discarded or the server re-registered, so that everything that
	// the L1 repair inferred from earlier batches is invalid.
	interrupted bool
	// batches holds the batches of cache events for the L1 repair, oldest first. If interrupted is true, it holds only
	// those after the latest break in the sequence.
	batches []observedBatch
	// stream is the state of the server's event stream (its numbered batches of cache events) after the last element of
	// batches.
	stream directory.StreamState
}

// push queues a copy of an applied batch of cache events for the server's L1 repair, counts its memory, and signals
// arrived. stream is the state of the server's event stream (its numbered batches) after the batch.
//
// If the batch does not directly follow the previous one, or if the queues of all servers together would exceed
// maxQueuedBytes, push first discards this queue and marks the feed as interrupted, which makes the repair start over.
// The batch is queued in either case.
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

// refresh reads the current state of the event stream (the numbered batches of cache events) of server id. If events
// were lost, or the registration, the process or the chunk table has changed since the last known state, refresh stores
// the new state, discards the queue and marks the feed as interrupted, which makes the L1 repair start over. This
// detects changes that come without a batch, such as a new registration.
func (f *l1Feed) refresh(d l1Directory, id string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if current, _ := d.StreamState(id); !current.Continues(f.stream) {
		f.interrupt()
		f.stream = current
	}
}

// take returns the batches of cache events that are queued for the server's L1 repair, and whether the feed was
// interrupted since the previous take. It empties the queue, subtracts its memory from the total of all servers, and
// clears the interrupted flag.
//
// The feed is interrupted when it cannot deliver every event, for example after an event loss or a queue overflow.
func (f *l1Feed) take() feedUpdate {
	update, _ := f.takeUnlessInterruptedSince(time.Time{})
	return update
}

// takeUnlessInterruptedSince returns the batches of cache events that are queued for the server's L1 repair, and true.
// It empties the queue, subtracts its memory from the total of all servers, and clears the interrupted flag. It returns
// false and changes nothing if the feed was interrupted (lost or discarded events) at or after since. A zero since
// disables that check.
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

// interrupt discards the batches of cache events that are queued for the server's L1 repair. It sets interrupted and
// interruptedAt, so that the repair learns that events are missing and starts over. The caller holds mu.
func (f *l1Feed) interrupt() {
	f.clearQueue()
	f.interrupted = true
	f.interruptedAt = time.Now()
}

// clearQueue empties the queue of one MP server's batches of cache events that wait for its L1 repair. It subtracts
// their memory from totalBytes, the counter that the queues of all servers share, and resets this queue's own count. It
// does not change the interrupted flag. The caller holds mu.
func (f *l1Feed) clearQueue() {
	f.totalBytes.Add(-f.bytes)
	f.queue = nil
	f.bytes = 0
}

// copyBatch returns a copy of b, a batch of cache events, for the queue of an L1 repair, and the approximate memory of
// the copy in bytes. The copy shares no hashes with b. For a batch that is not about the server's own L1, the copy has
// only the timestamps.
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
