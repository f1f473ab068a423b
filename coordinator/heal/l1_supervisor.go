package heal

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// gapCheckInterval is the time between two searches for MP servers that have lost cache events, but whose L1 index
	// is not being repaired yet.
	gapCheckInterval = time.Second
	// maxConcurrentRequests limits the concurrent HTTP requests to MP servers of all L1 index repairs, which share
	// their client with moves, drains and warm-ups.
	maxConcurrentRequests = 32
)

// l1Supervisor runs one l1Repair for each registered MP server whose L1 index is incomplete because cache events were
// lost (an event gap). It lives for one Raft term, and holds the resources that the repairs share.
//
// Concurrency: observe and run may be called concurrently.
type l1Supervisor struct {
	// Healer provides the options and commits the log entries.
	*Healer
	// directory is opts.Directory, restricted to the methods that L1 repairs use.
	directory l1Directory
	// scanner searches the index, on behalf of all L1 repairs, for keys that are indexed in a server's L1 but are no
	// longer there.
	scanner *l1Scanner
	// requestSlots is a semaphore with one element for each running request of an L1 repair to an MP server.
	requestSlots chan struct{}
	// queuedBytes is the approximate memory of the batches of cache events that are queued for all L1 repairs together.
	// trackedKeys is the number of keys that those repairs remember in order to infer the contents of L1.
	queuedBytes, trackedKeys atomic.Int64
	// added signals to run that an MP server was added to unstarted and needs an L1 repair goroutine.
	added chan struct{}

	// mu guards feeds and unstarted.
	mu sync.Mutex
	// feeds maps the ID of each MP server whose L1 index is under repair to the queue of batches of cache events that
	// the repair has yet to process.
	feeds map[string]*l1Feed
	// unstarted holds the IDs of the MP servers whose cache events are already being queued for an L1 repair, but whose
	// repair goroutine has not started yet.
	unstarted []string
}

// newL1Supervisor returns a supervisor that, for one Raft term, repairs the L1 index of each MP server that has lost
// cache events. It starts no repair until run is called.
// A repair needs a registered server, Options.L1Servers and format level 4.
func newL1Supervisor(h *Healer) *l1Supervisor {
	return &l1Supervisor{
		Healer:       h,
		directory:    h.opts.Directory,
		scanner:      newL1Scanner(h.opts.Directory),
		requestSlots: make(chan struct{}, maxConcurrentRequests),
		added:        make(chan struct{}, 1),
		feeds:        map[string]*l1Feed{},
	}
}

// enabled reports whether L1 indexes can be repaired: Options.L1Servers is set, and the cluster has format level 4,
// which the repair's log entries need.
func (r *l1Supervisor) enabled() bool {
	return r.opts.L1Servers != nil && r.directory.KnowsLevel4()
}

// observe queues b, a batch of cache events, for the repair of its MP server's L1 index. If there is no repair yet,
// observe schedules one, provided that L1 repairs are enabled and the server is registered and has an event gap. It
// ignores b if there is still no repair, or if verdict is not directory.Applied. stream is the state of the server's
// event stream (its numbered batches) after b.
//
// An event gap is the mark that some of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Supervisor) observe(b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
	if verdict != directory.Applied {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if feed := r.getOrCreateFeed(stream); feed != nil {
		feed.push(b, stream)
	}
}

// getOrCreateFeed returns the queue that passes the batches of cache events of the MP server stream.Instance to the
// repair of its L1 index. If there is none, it creates one and signals run to start a repair, provided that the server
// is registered, has an event gap, and L1 repairs are enabled. Otherwise it returns nil. The caller holds mu.
//
// An event gap is the mark that some of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Supervisor) getOrCreateFeed(stream directory.StreamState) *l1Feed {
	feed := r.feeds[stream.Instance]
	if feed != nil || !stream.Gap || stream.RegistrationID == 0 || !r.enabled() {
		return feed
	}
	feed = &l1Feed{arrived: make(chan struct{}, 1), totalBytes: &r.queuedBytes, stream: stream}
	r.feeds[stream.Instance] = feed
	r.unstarted = append(r.unstarted, stream.Instance)
	select {
	case r.added <- struct{}{}:
	default:
	}
	return feed
}

// run starts an l1Repair goroutine for each new feed, and removes the feed when that repair ends. It also runs the
// scanner that finds indexed keys that are no longer in L1, and searches for event gaps every gapCheckInterval. When
// ctx ends, it waits for all of these goroutines and returns.
//
// A feed is the queue that passes one server's applied batches of cache events to the repair of its L1 index. An event
// gap is the mark that some of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Supervisor) run(ctx context.Context) {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	tasks.Go(func() { r.scanner.run(ctx) })
	tasks.Go(func() {
		for backoff.Sleep(ctx, gapCheckInterval) {
			r.createFeedsForGaps()
		}
	})
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.added:
		}
		r.mu.Lock()
		for _, id := range r.unstarted {
			repair := &l1Repair{l1Supervisor: r, id: id, feed: r.feeds[id]}
			tasks.Go(func() {
				repair.run(ctx)
				r.removeFeed(id)
			})
		}
		r.unstarted = nil
		r.mu.Unlock()
	}
}

// createFeedsForGaps creates a feed and schedules an L1 repair for each registered server that has an event gap but no
// feed, if L1 repairs are enabled. It covers the idle servers, for which observe is not called.
//
// A feed is the queue that passes one server's applied batches of cache events to the repair of its L1 index. An event
// gap is the mark that some of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Supervisor) createFeedsForGaps() {
	for _, summary := range r.directory.Streams() {
		if !summary.Gap {
			continue
		}
		r.mu.Lock()
		if stream, found := r.directory.StreamState(summary.Instance); found {
			r.getOrCreateFeed(stream)
		}
		r.mu.Unlock()
	}
}

// removeFeed deletes the feed of server id after its repair has ended, and releases the memory of its queued batches.
//
// A feed is the queue that passes one server's applied batches of cache events to the repair of its L1 index.
func (r *l1Supervisor) removeFeed(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.feeds[id].take() // This releases the queue's share of queuedBytes.
	delete(r.feeds, id)
}

// withRequestSlot waits until fewer than maxConcurrentRequests HTTP requests of L1 repairs are running, calls send, and
// returns its error. If ctx ends first, it returns ctx's error without calling send.
func (r *l1Supervisor) withRequestSlot(ctx context.Context, send func() error) error {
	select {
	case r.requestSlots <- struct{}{}:
		defer func() { <-r.requestSlots }()
		return send()
	case <-ctx.Done():
		return ctx.Err()
	}
}
