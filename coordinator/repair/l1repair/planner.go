// Package l1repair is the planner that corrects the index of an MP server's L1 after cache events were lost. It follows
// the rules of package plan.
//
// LMCache cannot list L1, so a tracker infers its contents from later events, from the order of evictions and from the
// server's count of keys. The package uses these terms:
//
//   - A gap is the mark on a server's event stream that says that events were lost. Tracking begins after the latest
//     gap.
//   - A report is one request of a server with cache events. It consists of batches, each with events of one type.
//   - A sample is one response to the server's GET /status, which includes the number of resident keys.
//   - A stored key is a key whose latest store or delete event since tracking began is a store. It is resident.
//   - A survivor is a resident key that has had no store or delete event since tracking began.
//   - A candidate is a key that has had only access events since tracking began. It may be a survivor.
//   - A turnover is the eviction, in LRU order, of all keys that have not been used since tracking began. It is
//     partial if keys with a read lock may have been skipped, and full otherwise. After a full turnover, every
//     survivor is a candidate.
//
// coordinator/repair/DESIGN.md explains the evidence that a repair relies on.
package l1repair

import (
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
)

const (
	// gapCheckInterval is the time between two searches for idle servers with a gap.
	gapCheckInterval = time.Second
	// maxConcurrentRequests limits the requests of all repairs, which share their client with jobs.
	maxConcurrentRequests = 32
	// reportSettleTime lets the remaining batches of a report be applied after its first.
	reportSettleTime = 5 * time.Millisecond
	// warningInterval is the shortest time between two warnings about failed repairs.
	warningInterval = time.Minute
)

// Env holds what the planner reads, and its settings.
type Env struct {
	Directory Directory
	Inbox     *Inbox
	Logger    hclog.Logger
	// NoPrefetch prevents the prefetches with which a repair verifies frequently used keys.
	NoPrefetch bool
}

// Directory is the part of *directory.Directory that the repair uses.
type Directory interface {
	AdmitFamily(family *chunks.Family, numKeys int) bool
	ChunkSize() int64
	Chunks() *chunks.Table
	Draining(id string) bool
	Prefixes() *prefixstore.Store
	Server(id string) (directory.Server, bool)
	StreamState(id string) (directory.StreamState, bool)
	Streams() []directory.Stream
}

// planner runs one repair for each registered server with a gap, and holds what the repairs share.
type planner struct {
	*plan.Agenda
	Env

	trackedKeys  int64 // in the trackers of all repairs
	requestSlots *plan.Semaphore
	batchWaits   []*batchWait
	scans        []*scanRequest // for the next scan
	scanner      *plan.Task     // runs while there are such requests, and during the pause after a scan
	warnedAt     time.Time
}

// batchWait is a repair's wait for the next batch of its server.
type batchWait struct {
	feed    *feed
	arrived plan.Mailbox[struct{}]
}

// New returns the planner for one leader term. It never exits.
func New(env Env) plan.Planner {
	p := &planner{Env: env, requestSlots: plan.NewSemaphore(maxConcurrentRequests)}
	p.Agenda = plan.New(func(t *plan.Task) {
		t.Go(p.findGaps)
		p.followBatches(t)
	})
	return p
}

// findGaps starts the repairs of idle servers, whose gaps no batch reveals.
func (p *planner) findGaps(t *plan.Task) {
	for {
		t.Sleep(gapCheckInterval)
		for _, stream := range p.Directory.Streams() {
			if stream.Gap {
				p.Inbox.follow(stream.Instance)
			}
		}
		p.startRepairs()
	}
}

// followBatches starts repairs and ends their waits as batches arrive.
func (p *planner) followBatches(t *plan.Task) {
	for {
		t.Do(&plan.AwaitBatch{})
		t.Sleep(reportSettleTime)
		p.batchWaits = slices.DeleteFunc(p.batchWaits, func(w *batchWait) bool {
			active := w.feed.takeActivity()
			if active {
				w.arrived.Send(struct{}{})
			}
			return active
		})
		p.startRepairs()
	}
}

// startRepairs starts a task for each server that the inbox has begun to follow.
func (p *planner) startRepairs() {
	for _, f := range p.Inbox.takeNewFeeds() {
		r := &repair{planner: p, id: f.server, feed: f}
		p.Go(r.run)
	}
}

// awaitBatch waits for the next report in a feed, or for a timeout.
func (p *planner) awaitBatch(t *plan.Task, f *feed, timeout time.Duration) {
	w := &batchWait{feed: f}
	p.batchWaits = append(p.batchWaits, w)
	if !t.Within(timeout, func(t *plan.Task) { w.arrived.Receive(t) }) {
		p.batchWaits = slices.DeleteFunc(p.batchWaits, func(other *batchWait) bool { return other == w })
	}
}

// warn logs a failure of a repair, unless another one was logged within warningInterval.
func (p *planner) warn(server string, err error) {
	if p.warnedAt.IsZero() || p.Since(p.warnedAt) >= warningInterval {
		p.warnedAt = p.Now()
		p.Logger.Warn("cannot repair the index of an MP server's L1 after an event gap; will retry",
			"server", server, "error", err)
	}
}
