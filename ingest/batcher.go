package ingest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

// maxBatchLimit is the highest valid Options.MaxBatch. It leaves room in an entry for the record that fills the batch.
// Most records take a few KiB, and a record that does not fit starts the next batch.
const maxBatchLimit = fsm.MaxEntry - 64<<10

// Reasons why a record was not accepted.
var (
	errQueueFull = errors.New("the queue for the replicated log is full")
	errClosed    = errors.New("this replica is shutting down")
	errTooLarge  = errors.New("does not fit into a log entry")
)

// outcome is the result of committing one record.
type outcome struct {
	// Err is the reason why the record was not applied and never will be.
	Err error
	// Duplicate is true if an earlier attempt was applied but its response was lost. Result is then empty.
	Duplicate bool
	Result    fsm.RecordResult
}

// batcher collects records into batches and commits the batches in order, exactly once, and one at a time (I1, I2). The
// leader may change between two attempts. A retry has the same bytes, session and batch number, so it is idempotent.
//
// A batch is proposed as soon as the previous one is acknowledged, with everything that has
// arrived since. So an idle system proposes immediately, and in a busy one the batches grow
// with the latency of the log.
//
// Concurrency: any goroutine may call add, barrier, close and queueStats. One goroutine calls run.
type batcher struct {
	opts  Options
	stats *counters

	mu        sync.Mutex
	changed   sync.Cond  // signaled when the queue gains work or capacity, and when it closes
	records   *fsm.Batch // the records of the open batch
	open      *batch     // collects records; may be empty
	sealed    []*batch   // encoded batches, oldest first; only the first can be in flight
	acked     uint64     // log index of the most recently acknowledged batch
	bytes     int        // total weight of the sealed batches and of the waiters not yet notified
	number    uint64     // number of the most recently sealed batch
	closed    bool
	notifiers sync.WaitGroup // tracks the goroutines that notify waiters
}

// batch is a batch of records, with what ingest has to remember about each record.
type batch struct {
	number uint64
	entry  []byte // set when it is sealed
	ops    []int  // operations per record
	// waiters are notified when the batch is acknowledged.
	waiters []waiter
	began   time.Time // when its first attempt started

	// The outcome of the commit, for finish and notifyWaiters.
	err    error
	index  uint64 // its position in the log; for a duplicate, the position of the repeat
	result fsm.BatchResult
}

// waiter is a callback for the outcome of a record or of a whole batch.
type waiter struct {
	record int // index of the record in its batch, or wholeBatch
	notify func(outcome)
}

// wholeBatch is the record index of a waiter that waits for all records of its batch.
const wholeBatch = -1

// waiterBytes is the approximate memory of a waiter, including its callback and the pending request. It dominates the
// size of a registration, which takes only 20 bytes in the log.
const waiterBytes = 256

// weight returns the queue capacity in bytes that a batch of the given encoded size uses, excluding its waiters.
func (b *batch) weight(encoded int) int { return encoded + 8*len(b.ops) }

func newBatcher(o Options, stats *counters) *batcher {
	q := &batcher{opts: o, stats: stats, records: fsm.NewBatch(o.Session), open: &batch{}}
	q.changed.L = &q.mu
	return q
}

// add appends the record that put writes. ops is the record's number of operations. If add succeeds and notify is not
// nil, notify is called once with the outcome, from another goroutine, and must not block.
//
// When the queue is full, add blocks for a cache event. Requests and registrations use a reserve instead, and get
// errQueueFull when the reserve is exhausted.
func (q *batcher) add(prio priority, ops int, put func(*fsm.Batch) int, notify func(outcome)) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if prio == priorityEvent && q.full(prio) && !q.closed {
		q.stats.count(func(n *Stats) { n.Blocked++ })
		for q.full(prio) && !q.closed {
			q.changed.Wait()
		}
	}
	switch {
	case q.closed:
		return errClosed
	case q.full(prio):
		return errQueueFull
	}
	record := put(q.records)
	if record < 0 && q.records.Records() > 0 {
		q.seal()
		record = put(q.records)
	}
	if record < 0 {
		return errTooLarge
	}
	q.open.ops = append(q.open.ops, ops)
	if notify != nil {
		q.open.waiters = append(q.open.waiters, waiter{record, notify})
		q.bytes += waiterBytes
	}
	if q.records.Len() >= q.opts.MaxBatch {
		q.seal()
	}
	q.changed.Broadcast()
	return nil
}

// barrier calls notify when all records accepted so far are committed and, within localApplyTimeout, applied by this
// replica. If the queue is full, barrier calls notify immediately.
func (q *batcher) barrier(notify func(outcome)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	w := waiter{record: wholeBatch, notify: notify}
	n := len(q.sealed)
	isDrained := q.closed && n == 0 && q.records.Records() == 0
	switch {
	case q.full(priorityRequest), isDrained:
		notify(outcome{})
		return
	case q.records.Records() > 0:
		q.open.waiters = append(q.open.waiters, w)
	case n > 0:
		q.sealed[n-1].waiters = append(q.sealed[n-1].waiters, w)
	default: // everything is acknowledged
		empty := &batch{waiters: []waiter{w}, index: q.acked}
		q.notifiers.Go(func() { q.notifyWaiters(empty) })
	}
	q.bytes += waiterBytes
}

// close rejects further records and wakes goroutines that are blocked in add. run returns
// when the queue is empty, or when its context ends.
func (q *batcher) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	q.changed.Broadcast()
}

// queued is the total weight of what is accepted and not yet acknowledged. The caller holds
// mu.
func (q *batcher) queued() int {
	n := q.bytes
	if q.records.Records() > 0 {
		n += q.open.weight(q.records.Len())
	}
	return n
}

// priority determines how much of the queue's capacity a record may use.
type priority uint8

const (
	priorityEvent        priority = iota // may fill the queue up to Options.MaxQueue
	priorityRequest                      // may use another 1/16; a rejected sender retries
	priorityRegistration                 // may also use a reserve for Options.MaxPending registrations
)

// registrationBytes is the approximate weight of a registration.
const registrationBytes = waiterBytes + 128

// full reports whether the queue has no capacity for a record of the given priority. The caller holds mu.
func (q *batcher) full(prio priority) bool {
	bound := q.opts.MaxQueue
	if prio >= priorityRequest {
		bound += q.opts.MaxQueue / 16
	}
	if prio >= priorityRegistration {
		bound += q.opts.MaxPending * registrationBytes
	}
	return q.queued() >= bound
}

// queueStats returns the queue's size, the number of in-flight batches, and the age of the in-flight batch.
func (q *batcher) queueStats() (bytes, outstanding int, waiting time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.sealed) > 0 && !q.sealed[0].began.IsZero() {
		outstanding = 1
		waiting = time.Since(q.sealed[0].began)
	}
	return q.queued(), outstanding, waiting
}

// seal numbers and encodes the open batch, and opens a new batch. Encoding early keeps a waiting batch's memory equal
// to its weight. The caller holds mu.
func (q *batcher) seal() {
	b := q.open
	q.number++
	b.number = q.number
	b.entry = q.records.Encode(q.number, micros(q.opts.Now()))
	q.bytes += b.weight(len(b.entry))
	q.sealed = append(q.sealed, b)
	q.records.Reset()
	q.open = &batch{}
}

// run commits batches until the batcher is closed and empty, or until ctx ends. It then fails the waiters of the
// remaining batches. Server.Serve owns the goroutine.
func (q *batcher) run(ctx context.Context) {
	stop := context.AfterFunc(ctx, q.close)
	defer stop()
	for b := q.nextBatch(); b != nil; b = q.nextBatch() {
		q.commit(ctx, b)
		q.finish(b)
		if errors.Is(b.err, cluster.ErrStopped) {
			q.awaitClose() // The queue fills up, and further messages stay buffered at the workers.
		}
	}
	q.notifiers.Wait()
}

// awaitClose waits until close has been called.
func (q *batcher) awaitClose() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for !q.closed {
		q.changed.Wait()
	}
}

// nextBatch blocks until there is a batch to propose, and returns the oldest. It returns nil when the batcher is closed
// and empty.
func (q *batcher) nextBatch() *batch {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.sealed) == 0 && q.records.Records() == 0 {
		if q.closed {
			return nil
		}
		q.changed.Wait()
	}
	if len(q.sealed) == 0 {
		q.seal()
	}
	q.sealed[0].began = time.Now()
	return q.sealed[0]
}

// commit proposes a batch, and retries with identical bytes until the outcome is known.
func (q *batcher) commit(ctx context.Context, b *batch) {
	term := q.opts.Leader.Term()
	forwarded := false
	failures := 0
	applied, err := cluster.Commit(ctx, func(ctx context.Context) (cluster.Applied, error) {
		forwarded = !q.opts.Leader.IsLeader()
		ctx, cancel := context.WithTimeout(ctx, q.opts.ProposeTimeout)
		defer cancel()
		return q.opts.Submitter.Submit(ctx, b.entry)
	}, func(err error) {
		q.stats.count(func(n *Stats) { n.Retries[retryCause(err)]++ })
		if time.Since(b.began) < loglimit.ElectionTime {
			return
		}
		failures++
		if failures%64 == 1 {
			q.opts.Logger.Warn("cannot commit a batch of worker events; will retry", "batch", b.number,
				"waited", time.Since(b.began), "bytes", len(b.entry), "error", err)
		}
	})
	if ctx.Err() != nil && err != nil {
		err = errClosed
	}
	if err != nil {
		b.err = err
		return
	}
	q.stats.committed(len(b.entry), time.Since(b.began), forwarded)
	if q.opts.Leader.Term() != term {
		q.stats.count(func(n *Stats) { n.LeaderChanges++ })
	}
	if failures > 0 {
		q.opts.Logger.Info("batch of worker events committed after retries", "batch", b.number, "attempts", failures+1,
			"bytes", len(b.entry), "index", applied.Index, "took", time.Since(b.began))
	}
	b.setResult(applied)
}

// setResult stores the state machine's result in the batch.
func (b *batch) setResult(a cluster.Applied) {
	switch r := a.Result.(type) {
	case fsm.BatchResult:
		b.index = a.Index
		b.result = r
	case error:
		b.err = r
	default:
		b.err = fmt.Errorf("bug: committing a batch returned %T", r)
	}
}

// finish updates the statistics for a batch, removes it from the queue and hands its
// waiters over for notification.
func (q *batcher) finish(b *batch) {
	switch {
	case b.err != nil:
		lost := 0
		for _, n := range b.ops {
			lost += n
		}
		q.stats.count(func(n *Stats) {
			n.LostRecords += uint64(len(b.ops))
			n.LostOperations += uint64(lost)
		})
		if errors.Is(b.err, errClosed) || errors.Is(b.err, cluster.ErrStopped) || errors.Is(b.err, context.Canceled) {
			q.opts.Logger.Debug("dropped an uncommitted batch of worker events during shutdown",
				"records", len(b.ops), "operations", lost)
		} else {
			q.opts.Logger.Error("batch of worker events lost; the index is incomplete until the affected workers "+
				"resend their cache keys",
				"batch", b.number, "records", len(b.ops), "operations", lost, "error", b.err)
		}
	case b.result.Duplicate:
		q.stats.count(func(n *Stats) { n.Duplicates++ })
	default:
		q.stats.count(func(n *Stats) {
			for i, r := range b.result.Records[:min(len(b.result.Records), len(b.ops))] {
				n.countApplied(b.ops[i], r)
			}
		})
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	q.sealed[0] = nil
	q.sealed = q.sealed[1:]
	q.acked = max(q.acked, b.index)
	q.bytes -= b.weight(len(b.entry))
	// Release the memory: it no longer counts, but notifyWaiters may retain the batch.
	b.entry = nil
	b.ops = nil
	if len(b.waiters) > 0 {
		q.notifiers.Go(func() { q.notifyWaiters(b) })
	}
	q.changed.Broadcast()
}

// localApplyTimeout limits the wait for this replica to apply a committed batch before the batch's waiters are
// notified. The wait lets a worker read its own write from this replica. A follower learns of a commit 5 to 10 ms after
// the leader's response.
const localApplyTimeout = 250 * time.Millisecond

// notifyWaiters passes the batch's outcome to its waiters, on a goroutine that run waits for. The waiters' weight
// counts toward the queue's size until then.
func (q *batcher) notifyWaiters(b *batch) {
	ctx, cancel := context.WithTimeout(context.Background(), localApplyTimeout)
	defer cancel()
	_ = q.opts.State.WaitApplied(ctx, b.index) // The waiters are notified even after a timeout.
	for _, w := range b.waiters {
		o := outcome{Err: b.err, Duplicate: b.result.Duplicate}
		if w.record >= 0 && w.record < len(b.result.Records) {
			o.Result = b.result.Records[w.record]
		}
		w.notify(o)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.bytes -= waiterBytes * len(b.waiters)
	q.changed.Broadcast()
}
