package l1repair

import (
	"bytes"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// maxQueuedBytes limits the memory of all feeds. A batch that would exceed it interrupts its server's feed.
	maxQueuedBytes = 128 << 20
	// queuedBatchBytes and queuedRunBytes are the approximate memory of a batch and of a run, without their hashes.
	queuedBatchBytes = 256
	queuedRunBytes   = 160
)

// Inbox passes the batches of the servers that have a gap from the state machine to the planner, without blocking the
// state machine. It serves one planner at a time.
//
// Concurrency: all methods may be called from any goroutine.
type Inbox struct {
	directory Directory
	arrived   chan struct{}

	// mu guards the fields below, and those of all feeds.
	mu    sync.Mutex
	feeds map[string]*feed // by server ID
	// newFeeds holds the feeds whose repair has not started.
	newFeeds []*feed
	bytes    int64
}

// feed queues the batches of one server. It is interrupted when it cannot deliver every event, for example after a gap,
// a new registration or an overflow. It then discards its queue, and the repair starts over.
type feed struct {
	inbox  *Inbox
	server string

	// stream is the state after the last queued batch, or a later one that refresh has read.
	stream directory.StreamState
	queue  []observedBatch
	bytes  int64
	active bool // a batch has arrived since takeActivity

	interrupted   bool // since the last take
	interruptedAt time.Time
}

// feedUpdate holds what a feed has queued since the previous take.
type feedUpdate struct {
	// interrupted is true if events are missing before batches.
	interrupted bool
	batches     []observedBatch
	// stream is the state after the last batch.
	stream directory.StreamState
}

// NewInbox returns an empty inbox. The driver must pass it every batch that the directory handles.
func NewInbox(d Directory) *Inbox {
	return &Inbox{directory: d, arrived: make(chan struct{}, 1), feeds: map[string]*feed{}}
}

// Reset discards all feeds, so that a new planner starts every repair over. No planner may be running.
func (in *Inbox) Reset() {
	in.mu.Lock()
	defer in.mu.Unlock()
	clear(in.feeds)
	in.newFeeds = nil
	in.bytes = 0
}

// Arrived receives a value when a batch has been queued, which completes plan.AwaitBatch.
func (in *Inbox) Arrived() <-chan struct{} { return in.arrived }

// Observe queues a copy of a batch if its server has a gap or is under repair. now is the time by the planner's clock,
// and the other arguments are those of a directory.BatchObserver.
func (in *Inbox) Observe(now time.Time, b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
	if verdict != directory.Applied {
		return
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	f := in.feedLocked(stream)
	if f == nil {
		return
	}
	observed, size := copyBatch(b, now)
	if !stream.Continues(f.stream) || b.Position() != f.stream.Next || in.bytes+size > maxQueuedBytes {
		f.interruptLocked(now)
	}
	f.stream = stream
	f.active = true
	f.queue = append(f.queue, observed)
	f.bytes += size
	in.bytes += size
	select {
	case in.arrived <- struct{}{}:
	default:
	}
}

// follow creates the feed of a server if it needs a repair.
func (in *Inbox) follow(server string) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if stream, found := in.directory.StreamState(server); found {
		in.feedLocked(stream)
	}
}

// feedLocked returns the feed of a stream's server, or nil if it has none and needs none. A repair needs a registered
// server with a gap.
func (in *Inbox) feedLocked(stream directory.StreamState) *feed {
	f := in.feeds[stream.Instance]
	if f == nil && stream.Gap && stream.RegistrationID != 0 {
		f = &feed{inbox: in, server: stream.Instance, stream: stream}
		in.feeds[f.server] = f
		in.newFeeds = append(in.newFeeds, f)
	}
	return f
}

func (in *Inbox) takeNewFeeds() []*feed {
	in.mu.Lock()
	defer in.mu.Unlock()
	feeds := in.newFeeds
	in.newFeeds = nil
	return feeds
}

// closeUnlessNeeded removes the feed from the inbox, unless its server is registered and has a gap. The lock ensures
// that the batch which reveals the next gap goes to a feed that stays.
func (f *feed) closeUnlessNeeded() (closed bool) {
	f.inbox.mu.Lock()
	defer f.inbox.mu.Unlock()
	if stream, _ := f.inbox.directory.StreamState(f.server); stream.Gap && stream.RegistrationID != 0 {
		return false
	}
	f.clearLocked()
	delete(f.inbox.feeds, f.server)
	return true
}

// refresh interrupts the feed if the stream has changed without a batch, as it does with a new registration.
func (f *feed) refresh(now time.Time) {
	f.inbox.mu.Lock()
	defer f.inbox.mu.Unlock()
	if current, _ := f.inbox.directory.StreamState(f.server); !current.Continues(f.stream) {
		f.interruptLocked(now)
		f.stream = current
	}
}

// takeActivity reports whether a batch has arrived since the previous call.
func (f *feed) takeActivity() bool {
	f.inbox.mu.Lock()
	defer f.inbox.mu.Unlock()
	active := f.active
	f.active = false
	return active
}

// take empties the queue and returns its contents.
func (f *feed) take() feedUpdate {
	update, _ := f.takeIf(func() bool { return true })
	return update
}

// takeUnlessInterrupted is like take, but returns false and changes nothing if events are missing before the queue.
func (f *feed) takeUnlessInterrupted() (feedUpdate, bool) {
	return f.takeIf(func() bool { return !f.interrupted })
}

// takeUnlessInterruptedSince is like take, but returns false and changes nothing if the feed was interrupted at or
// after a time.
func (f *feed) takeUnlessInterruptedSince(since time.Time) (feedUpdate, bool) {
	return f.takeIf(func() bool { return f.interruptedAt.Before(since) })
}

// takeIf calls allowed with the lock held, and empties the queue if it returns true.
func (f *feed) takeIf(allowed func() bool) (feedUpdate, bool) {
	f.inbox.mu.Lock()
	defer f.inbox.mu.Unlock()
	if !allowed() {
		return feedUpdate{}, false
	}
	update := feedUpdate{interrupted: f.interrupted, batches: f.queue, stream: f.stream}
	f.clearLocked()
	f.interrupted = false
	return update, true
}

func (f *feed) interruptLocked(now time.Time) {
	f.clearLocked()
	f.interrupted = true
	f.interruptedAt = now
}

func (f *feed) clearLocked() {
	f.inbox.bytes -= f.bytes
	f.queue = nil
	f.bytes = 0
}

// copyBatch returns a copy of a batch that shares no memory with it, and the approximate size of the copy.
func copyBatch(b *directory.Batch, now time.Time) (observed observedBatch, size int64) {
	observed = observedBatch{sent: b.Sent, appliedAt: now}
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
