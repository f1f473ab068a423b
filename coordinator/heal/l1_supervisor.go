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
	// gapCheckInterval is the time between two searches for gaps that no batch has announced.
	gapCheckInterval = time.Second
	// maxConcurrentRequests limits the requests of all L1 repairs, which share a client with jobs.
	maxConcurrentRequests = 32
)

// l1Supervisor runs one l1Repair for each MP server with an event gap, during one term.
//
// Concurrency: observe and run may be called concurrently.
type l1Supervisor struct {
	*Healer
	directory    l1Directory
	scanner      *l1Scanner
	requestSlots chan struct{}
	// queuedBytes is the size of all feeds, and trackedKeys the size of all trackers.
	queuedBytes, trackedKeys atomic.Int64
	// added receives a value when unstarted has grown.
	added chan struct{}

	mu        sync.Mutex
	feeds     map[string]*l1Feed // by server ID
	unstarted []string           // IDs of the servers whose feed has no repair yet
}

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

// enabled reports whether L1 gaps can be repaired. The entries of a repair need format level 4.
func (r *l1Supervisor) enabled() bool {
	return r.opts.L1Servers != nil && r.directory.KnowsLevel4()
}

// observe passes an applied batch to the repair of its server, and starts one if the server has a gap.
func (r *l1Supervisor) observe(b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
	if verdict != directory.Applied {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if feed := r.feedOf(stream); feed != nil {
		feed.push(b, stream)
	}
}

// feedOf returns a server's feed, or nil. It creates one for a registered server with a gap. The caller
// holds mu.
func (r *l1Supervisor) feedOf(stream directory.StreamState) *l1Feed {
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

// run starts repairs until ctx ends, and then waits for them.
func (r *l1Supervisor) run(ctx context.Context) {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	tasks.Go(func() { r.scanner.run(ctx) })
	tasks.Go(func() {
		for backoff.Sleep(ctx, gapCheckInterval) {
			r.findIdleGaps()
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

// findIdleGaps creates feeds for the servers that have a gap but have sent nothing in this term.
func (r *l1Supervisor) findIdleGaps() {
	for _, summary := range r.directory.Streams() {
		if !summary.Gap {
			continue
		}
		r.mu.Lock()
		if stream, found := r.directory.StreamState(summary.Instance); found {
			r.feedOf(stream)
		}
		r.mu.Unlock()
	}
}

func (r *l1Supervisor) removeFeed(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.feeds[id].take() // This releases the queue's share of queuedBytes.
	delete(r.feeds, id)
}

// withRequestSlot calls send once fewer than maxConcurrentRequests requests are running.
func (r *l1Supervisor) withRequestSlot(ctx context.Context, send func() error) error {
	select {
	case r.requestSlots <- struct{}{}:
		defer func() { <-r.requestSlots }()
		return send()
	case <-ctx.Done():
		return ctx.Err()
	}
}
