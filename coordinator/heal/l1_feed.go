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
	// Approximate memory of a queued batch, and of each of its runs without the hashes.
	queuedBatchBytes = 256
	queuedRunBytes   = 160
)

// l1Feed passes the batches of one server from the state machine to the server's repair.
//
// Concurrency: all methods may be called from any goroutine.
type l1Feed struct {
	// arrived receives a value when a batch has been queued.
	arrived chan struct{}
	// totalBytes is the size of the queues of all feeds.
	totalBytes *atomic.Int64

	mu sync.Mutex
	// stream is the state of the stream after the last queued batch.
	stream directory.StreamState
	queue  []observedBatch
	bytes  int64
	// interrupted is true if events were lost since the last take, so that earlier ones are useless.
	interrupted bool
	// interruptedAt is the time of the latest interruption.
	interruptedAt time.Time
}

// feedUpdate is what has happened to a stream since the previous l1Feed.take.
type feedUpdate struct {
	interrupted bool
	// batches follow the interruption, if there was one.
	batches []observedBatch
	stream  directory.StreamState
}

// push queues an applied batch. stream is the state after the batch.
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

// refresh notices changes of the stream that come without a batch, such as a new registration.
func (f *l1Feed) refresh(d l1Directory, id string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if current, _ := d.StreamState(id); !current.Continues(f.stream) {
		f.interrupt()
		f.stream = current
	}
}

// take empties the queue.
func (f *l1Feed) take() feedUpdate {
	update, _ := f.takeUnlessInterruptedSince(time.Time{})
	return update
}

// takeUnlessInterruptedSince is like take, but returns false and leaves the queue as it is if the feed
// was interrupted at or after a time that is not zero.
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

// interrupt discards the queue after a loss. The caller holds mu.
func (f *l1Feed) interrupt() {
	f.clearQueue()
	f.interrupted = true
	f.interruptedAt = time.Now()
}

// clearQueue empties the queue. The caller holds mu.
func (f *l1Feed) clearQueue() {
	f.totalBytes.Add(-f.bytes)
	f.queue = nil
	f.bytes = 0
}

// copyBatch returns what a repair needs of a batch, and the approximate size of that in bytes.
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
